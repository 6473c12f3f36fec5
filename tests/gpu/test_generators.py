"""The generator of a GPU on which the script draws, and which has no tracked tensor."""

import pytest

from tests.gpu.jobs import STATES, shares_job

pytestmark = shares_job("generators", 90)
FLAGS = ("--savepoints", "--savepoint-every", 4, "--no-standby")


@pytest.fixture(scope="module")
def reference(machine):
    machine.need(2)
    return machine.at(machine.folder / "draws").run_plain("draws.py", LOADER=1)


@pytest.mark.parametrize("state", STATES)
def test_the_loop_and_its_sampler_draw_the_same_after_a_kill(gpus, reference, state):
    outcome = gpus.run("draws.py", 1, *FLAGS, "--exact", "--state", state, LOADER=1, FAULTS="kill:0:10")
    assert outcome.told("savepoint_resumed", "position") == [8]
    assert (outcome.code, outcome.results) == (0, reference)


def test_no_draw_comes_twice_when_a_second_rank_joins(gpus):
    gpus.need(3)
    flags = (*FLAGS, "--checkpoint", "saved", "--restarts", 0)
    assert gpus.run("draws.py", 1, *flags, FAULTS="kill:0:10").code == 1
    old, new = (each["drawn"] for _, each in sorted(gpus.run("draws.py", 2, *flags).results.items()))
    assert old[:8] == new[:8]
    assert [len({row[column] for row in old + new}) for column in (1, 2)] == [18 + 10] * 2
