"""A job that ends with an error of coxless saves each whole state that it has, and says where."""

import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from coxless.errors import DivergedError, IncompleteSumError, StoreUnreachableError
from coxless.training import DataParallel
from tests.impl.training.joining import learn
from tests.impl.training.loops.returning import dies, job, loop
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build

pytestmark = pytest.mark.usefixtures("loopback")


def told_of(text):
    """The states in the folders that a log names."""
    folders = set(re.findall(r"the state of position \d+ is saved in (\S+?)\.?(?: |$)", text, re.M))
    return [torch.load(max(Path(folder).glob("position-*.pt"))) for folder in sorted(folders)]


def ends_with(kind, trainer, body):
    """Runs a loop to its error, leaves as a crew's `with` block does, and returns the state."""
    with pytest.raises(kind) as error:
        loop(trainer, 9, body)
    trainer._driver.close(error.value)
    return trainer.state_dict()


@pytest.fixture(params=["nothing", "a launcher", "a checkpoint folder"])
def options(request, tmp_path, monkeypatch):
    if request.param == "a launcher":
        monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path))
    return {"timeout": TIMEOUT, "checkpoint": tmp_path if request.param == "a checkpoint folder" else None}


@pytest.mark.parametrize("dead", [0, 2])
def test_the_survivors_of_an_incomplete_sum_save_their_state_once(store, caplog, options, dead):
    def script(crew):
        def body(step):
            learn(trainer, step, 0)
            step.average()
            dies(crew, dead, when=step.position == 3)
            trainer.sum(1)

        trainer = DataParallel(crew, *build(0), **options)
        return ends_with(IncompleteSumError, trainer, body)

    states = job(store, 3, script, returns=False)
    (saved,) = told_of(caplog.text)
    assert saved["position"] == 3
    for part in ("model", "optimizer"):
        torch.testing.assert_close(saved[part], states[0][part], rtol=0, atol=0)


def test_each_of_the_states_that_have_diverged_is_saved_and_none_as_a_checkpoint(store, caplog, options, tmp_path):
    def script(crew):
        def body(step):
            learn(trainer, step, 0)
            if (crew.member.rank, step.position) == (1, 2):
                trainer.model[0].bias.data += 1

        trainer = DataParallel(crew, *build(0), compare_every=1, **options)
        return ends_with(DivergedError, trainer, body)

    def biases(states):
        return sorted((state["position"], state["model"]["0.bias"].tolist()) for state in states)

    first, odd, _ = job(store, 3, script, returns=False)
    assert biases(told_of(caplog.text)) == biases([first, odd])
    assert all(path.parent.name.startswith("coxless-rescue-") for path in tmp_path.rglob("position-*.pt"))


def test_when_the_store_is_lost_with_the_lowest_ranks_another_one_saves(store, caplog, options, monkeypatch):
    def script(crew):
        def body(step):
            if step.position == 3 and crew.member.rank == 2:
                raise StoreUnreachableError("its machine is gone")
            dies(crew, crew.member.rank, when=step.position == 3)
            learn(trainer, step, 0)

        trainer = DataParallel(crew, *build(0), **options)
        return ends_with(StoreUnreachableError, trainer, body)

    monkeypatch.setenv("LOCAL_RANK", "0")
    (state,) = job(store, 3, script, returns=False)
    torch.testing.assert_close([each["model"] for each in told_of(caplog.text)], [state["model"]], rtol=0, atol=0)


def test_an_error_of_the_script_leaves_nothing_in_the_temporary_folder(store, caplog):
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    ends_with(ZeroDivisionError, trainer, lambda step: (learn(trainer, step, 0), 1 / (step.position - 2)))
    assert not caplog.messages


WITHOUT_A_BLOCK = """
import coxless, torch
from coxless.training import DataParallel
model = torch.nn.Linear(1, 1)
crew = coxless.join(torch.distributed.HashStore(), rank=0, world_size=1)
for step in DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.1), max_attempts=1).steps(9):
    model(torch.tensor([1.0 if step.position < 3 else torch.nan])).backward()
"""


@pytest.mark.processes
def test_a_script_without_a_launcher_or_a_with_block_saves_at_its_exit_and_a_job_resumes_that(store, tmp_path):
    run = partial(subprocess.run, capture_output=True, text=True, timeout=60)
    ended = run([sys.executable, "-c", WITHOUT_A_BLOCK], env={"TMPDIR": str(tmp_path)})
    assert ended.returncode == 1
    (saved,) = told_of(ended.stderr)
    (folder,) = tmp_path.glob("coxless-rescue-*")
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, checkpoint=folder)
    assert [step.position for step in trainer.steps(3)] == []
    torch.testing.assert_close(model.state_dict(), saved["model"], rtol=0, atol=0)
