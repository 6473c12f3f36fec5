"""Generated scripts under faults, stops and edits end as the same scripts do with a plain `torch.save` checkpoint.

The reference shares no code with coxless. It saves the weights, the moments by name, the generator and its place,
builds all else anew, and steps the new scheduler forward.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler

import coxless
from coxless.savepoints.rank import session
from tests.impl.savepoints.rank.resumes.tables import rows
from tests.impl.savepoints.rank.tracked.kit import disturbed, samples

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Detected call of")]

GLOBAL_BATCH, UPDATES, EPOCHS = 4, 3, 3
OPTIMIZERS = {"sgd": lambda *given, **named: torch.optim.SGD(*given, momentum=0.5, **named), "adam": torch.optim.AdamW}
SCHEDULES = {
    "cosine": lr_scheduler.CosineAnnealingLR,
    "milestones": lambda optimizer, length: lr_scheduler.MultiStepLR(optimizer, [length // 4, length // 2], 0.5),
    "warm-up": lambda optimizer, length: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer, 0.1, 1.0, length // 4), lr_scheduler.CosineAnnealingLR(optimizer, length)],
        [length // 4],
    ),
}


class Script(NamedTuple):
    """What stays through all launches."""

    optimizer: str = "adam"
    schedule: str = "cosine"
    groups: str = "all"
    """All parameters in one group, the trained ones in one, or a group for each trained layer."""


class Launch(NamedTuple):
    """The user's settings, and the updates before which and after which a fault strikes."""

    updates: int
    lr: float = 0.1
    decay: float = 0.0
    length: int = 10
    frozen: bool = False
    batch_size: int = 4
    wrapped: bool = False
    scale: float = 1.0
    ramp: float = 0.1
    faults: frozenset[tuple[int, bool]] = frozenset()


def set_up(script, launch):
    torch.manual_seed(0)
    body, head = nn.Linear(4, 3).requires_grad_(not launch.frozen), nn.Linear(3, 1)
    model = nn.Sequential(torch.compiler.disable(body) if launch.wrapped else body, nn.Dropout(0.2), nn.Tanh(), head)
    model.double().register_buffer("scale", torch.tensor(launch.scale), persistent=False)
    groups = [{"params": [*body.parameters()], "lr": 0.1}] * (not launch.frozen) + [{"params": [*head.parameters()]}]
    if script.groups != "layers":
        groups = [each for each in model.parameters() if each.requires_grad or script.groups == "all"]
    optimizer = OPTIMIZERS[script.optimizer](groups, lr=launch.lr, weight_decay=launch.decay)
    data = samples(GLOBAL_BATCH * UPDATES)
    loader = DataLoader(data, launch.batch_size, sampler=DistributedSampler(data, 1, 0), generator=torch.Generator())
    return model, optimizer, SCHEDULES[script.schedule](optimizer, launch.length), loader


def begin_epoch(launch, epoch, model, optimizer, loader):
    loader.sampler.set_epoch(epoch)
    model[1].p = optimizer.param_groups[-1]["eps"] = launch.ramp * (epoch + 1)


def train(model, optimizer, scheduler, number, batch):
    """Returns whether the batch has completed an update."""
    (model.scale * model(batch[0].double()) - batch[1]).square().sum().div(GLOBAL_BATCH).backward()
    if (number + 1) * len(batch[0]) % GLOBAL_BATCH:
        return False
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    return True


def with_own_checkpoint(script, launch, stop, file):
    (model, optimizer, scheduler, loader), step = set_up(script, launch), 0
    parameters = list(model.parameters())
    if file.exists():
        step, weights, moments, generator = torch.load(file)
        for parameter, weight, state in zip(parameters, weights, moments, strict=True):
            parameter.data.copy_(weight)
            if parameter.requires_grad or script.groups == "all":
                optimizer.state[parameter] = state
        for _ in range(step):
            scheduler.step()
        torch.set_rng_state(generator)
    for epoch in range(step // UPDATES, EPOCHS):
        begin_epoch(launch, epoch, model, optimizer, loader)
        for number, batch in islice(enumerate(loader), step % UPDATES * GLOBAL_BATCH // launch.batch_size, None):
            if step != stop:
                step += train(model, optimizer, scheduler, number, batch)
    torch.save((step, parameters, [optimizer.state[each] for each in parameters], torch.get_rng_state()), file)
    return nn.utils.parameters_to_vector(parameters).tolist()


def with_coxless(track, fault, script, launch, stop):
    (model, optimizer, scheduler, loader), step = set_up(script, launch), 0
    with suppress(TimeoutError):
        for epoch in track(model, optimizer, scheduler, loader).range(EPOCHS):
            begin_epoch(launch, epoch, model, optimizer, loader)
            for number, batch in enumerate(loader):
                if step == stop:
                    raise TimeoutError
                if (step, False) in launch.faults:
                    fault(step, False)
                if train(model, optimizer, scheduler, number, batch):
                    if (step, True) in launch.faults:
                        fault(step, True)
                    step += 1
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


scripts = st.builds(Script, *map(st.sampled_from, (list(OPTIMIZERS), list(SCHEDULES), ["all", "trained", "layers"])))
launches = st.builds(
    Launch,
    st.integers(1, 4),
    *map(st.sampled_from, ([0.1, 0.03], [0.0, 0.1], [10, 21], [False, True], [4, 2, 1], [False, True], [1.0, 0.5])),
    st.sampled_from([0.1, 0.2]),
    st.frozensets(st.tuples(st.integers(0, 8), st.booleans()), max_size=3),
)


@settings(max_examples=6, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(scripts, st.lists(launches, min_size=2, max_size=3))
@example(Script(groups="layers"), [Launch(2, frozen=True), Launch(2, lr=0.03, ramp=0.2), Launch(2, frozen=True)])
@example(Script("sgd", "warm-up"), [Launch(4), Launch(4, length=21, faults=frozenset({(4, True), (5, False)}))])
@example(
    Script(schedule="milestones"), [Launch(4), Launch(1, length=21, batch_size=1, wrapped=True), Launch(4, scale=0.5)]
)
def test_each_launch_ends_as_with_the_scripts_own_checkpoint(warned, verdicts, caplog, script, launches):
    stop, before = 0, None
    with tempfile.TemporaryDirectory() as folder:
        for launch in launches:
            for told in (session._said, verdicts, caplog):
                told.clear()
            start, stop = stop, stop + launch.updates
            wanted = with_own_checkpoint(script, launch, stop, Path(folder, "own.pt"))
            found = disturbed(with_coxless, script, launch, stop, checkpoint=Path(folder, "saved"))
            assert found == pytest.approx(wanted, abs=1e-9)
            resumes = (before is not None) + sum(start <= step < stop for step, _ in launch.faults)
            table = rows(warned())
            assert len(verdicts) == resumes and set(verdicts) <= ({"amended", "exact"} if table else {"exact"})
            if before is not None and (before.lr, before.frozen) != (launch.lr, launch.frozen):
                assert verdicts[0] == "amended"
            assert {row[-1] for row in table.values()} <= {"applies"} and len(warned()) <= 1
            for setting, name in {"frozen": "requires_grad", "batch_size": "batch_size", "scale": "scale"}.items():
                is_edited = getattr(before or launch, setting) != getattr(launch, setting)
                assert any(name in each for each in table) == is_edited
            before = launch


def kill_once(*place):
    with suppress(FileExistsError):
        Path(sys.argv[1], f"killed at {place}").mkdir()
        os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.long
@pytest.mark.processes
@settings(max_examples=2, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(scripts, st.lists(launches, min_size=2, max_size=2))
@example(Script(), [Launch(4), Launch(4, lr=0.03, ramp=0.2, faults=frozenset({(4, True), (5, False)}))])
def test_so_it_does_under_the_launcher_with_real_kills(script, launches):
    stop = kills = 0
    with tempfile.TemporaryDirectory() as folder:
        for launch in launches:
            start, stop = stop, stop + launch.updates
            options = ["--ranks=1", "--savepoint-every=1", "--restarts=9", "--exact", f"--checkpoint={folder}/saved"]
            given = json.dumps([script, launch, stop], default=list)
            command = [sys.executable, "-m", "coxless", "run", *options, "-m", __name__, folder, given]
            subprocess.run(command, check=True, timeout=200)
            wanted = with_own_checkpoint(script, launch, stop, Path(folder, "own.pt"))
            assert json.loads(Path(folder, "weights").read_text()) == pytest.approx(wanted, abs=1e-9)
            kills += sum(start <= step < stop for step, _ in launch.faults)
            assert len([*Path(folder).glob("killed*")]) == kills


def main():
    script, (*edits, faults), stop = json.loads(sys.argv[2])
    weights = with_coxless(
        coxless.track, kill_once, Script(*script), Launch(*edits, frozenset(map(tuple, faults))), stop
    )
    Path(sys.argv[1], "weights").write_text(json.dumps(weights))


if __name__ == "__main__":
    main()
