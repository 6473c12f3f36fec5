"""An error in what only observes a training changes no bit of it."""

import pytest

from coxless import events
from coxless.savepoints._internal import observers
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, outcome, parts, untracked, update

FINGERPRINTS = [
    f"savepoints.rank.resumes.fingerprint.{each}" for each in ("of_update", "of_batch", "of_state", "of_weights")
]
OF_THE_CHECK = [
    *FINGERPRINTS,
    "savepoints.rank.resumes.fingerprint.compared",
    "savepoints.rank.parts.tracked.ModelPart.verify",
    "savepoints.inferred_state.parts.inputs.digest",
    "savepoints.inferred_state.parts.paths._named",
    "savepoints.inferred_state.parts.own_checkpoints.checksum",
]
OTHERS = [
    "savepoints.inferred_state.layer.constants",
    "savepoints.rank.client.sampler.NcclStatus",
    "savepoints.rank.client.writer.Layout.replicas",
    "savepoints.rank.checks.has_nan",
]


def script(track, fault):
    model, optimizer, loader = parts()
    state = track(model, optimizer, loader)
    for epoch in state.range(2):
        for number, batch in enumerate(loader):
            update(model, optimizer, batch)
            if (epoch, number) == (1, 2):
                fault()
    return outcome(model)


def broken(*_, **__):
    raise OverflowError("too many elements")


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [OF_THE_CHECK + OTHERS, *([each] for each in OF_THE_CHECK + OTHERS)],
    ids=lambda each: each[0] if len(each) == 1 else "all",
)
def test_a_broken_observer_is_named_and_its_resume_is_not_called_exact(names, monkeypatch, warned, caplog):
    verdicts = []
    monkeypatch.setattr(observers, "_logged", set())
    monkeypatch.setattr(events, "listeners", [lambda _, facts: verdicts.append(facts.get("result"))])
    for name in names:
        monkeypatch.setattr(f"coxless.{name}", broken)
    assert disturbed(script, savepoint_every=4) == script(untracked, calm)
    assert "and trains on without that: OverflowError('too many elements')" in caplog.text
    assert list(filter(None, verdicts)) == ["unchecked" if names[0] in OF_THE_CHECK else "exact"]
