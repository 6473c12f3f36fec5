"""The recording of a real job shows a bug of the launcher, although no fault has met it."""

from contextlib import nullcontext

import pytest

from coxless.savepoints import machine
from coxless_traces.validate.verdict import validate
from tests.impl.savepoints.jobs import Job, real_jobs
from tests.traces.simulation.mutants import Mutant

pytestmark = real_jobs
SCRIPT = """
import os, time, coxless
for step in coxless.track().range(4):
    time.sleep(0.2 * int(os.environ["RANK"]))  # rank 1 is late for each savepoint
"""


@pytest.mark.parametrize(
    ("bug", "complaint"),
    [
        (None, None),
        ((machine.free_slot, "each != ledger.committed.slot", "True"), "which holds the last committed savepoint"),
        ((machine.vote, "len(current.whole) < ledger.ranks", "False"), "that 1 of its 2 ranks have written"),
    ],
    ids=["none", "overwrites the committed slot", "commits without all ranks"],
)
def test_only_the_intact_library_is_admitted(bug, complaint, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path / "recording"))
    (script := tmp_path / "script.py").write_text(SCRIPT)
    with Mutant(*bug, None).applied() if bug else nullcontext():
        assert Job(script, 2, tmp_path, every=2).run().code == 0
    verdict = validate(tmp_path / "recording")
    assert verdict.word == ("rejected" if bug else "admitted")
    assert complaint in verdict.flaws[0].what if bug else "slot writes" in verdict.launchers
