"""An elastic function on several machines, each a real `coxless run`."""

import re
import signal
from pathlib import Path

import pytest

from tests.impl.savepoints.decorator.counter import TOTAL
from tests.impl.savepoints.jobs import real_jobs
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401

pytestmark = [*real_jobs]
SCRIPT = Path(__file__).with_name("counter.py")


def processes_of(launcher):
    return set(re.findall(r"step \d+ of \d in (\d+)", launcher.output))


@pytest.mark.long
@pytest.mark.parametrize("flags", ["", "--sharded"])
def test_the_survivors_keep_their_process_through_the_loss_of_a_machine_a_kill_and_an_error(machines, flags):  # noqa: F811
    flags = f"--nnodes 2 --nproc-per-node 2 --savepoint-every 1 --heartbeat-timeout 4 {flags}"
    start = machines.job(SCRIPT, flags, STRIKE="lose:2:3,kill:3:5,raise:0:6", SLOW="1")
    survivor, gone = start(0, arguments=["told"]), start(1, arguments=["told"])
    assert gone.wait() == -signal.SIGKILL
    new = start(1, arguments=["told"])
    assert machines.finish(survivor, new) == dict.fromkeys(range(4), f"result {TOTAL}")
    assert (len(processes_of(survivor)), len(processes_of(new))) == (2, 3)
    assert survivor.told("job_starting", "position")[1] >= 1


@pytest.mark.long
def test_a_job_goes_on_with_fewer_machines_and_takes_a_new_one_in(machines):  # noqa: F811
    start = machines.job(SCRIPT, "--nnodes 2 --rejoin-timeout 0 --heartbeat-timeout 4", STEPS="400", SLOW="1")
    first, survivor = start(0, arguments=["told"]), start(1, arguments=["told"])
    survivor.commits()
    first.kill()
    survivor.until(r"step \d+ of 1")
    new = start(0, arguments=["told"])
    new.until(r"step \d+ of 2")
    assert set(machines.finish(survivor, new).values()) == {f"result {float(sum(range(12 * 400)))}"}
    assert (survivor.told("job_starting", "world_size"), len(processes_of(survivor))) == ([2, 1, 2], 1)


@pytest.mark.long
@pytest.mark.parametrize(("case", "code"), [("told", 1), ("starts over", 0)])
def test_a_job_that_has_lost_all_machines_begins_again_only_if_it_is_told_to(machines, case, code):  # noqa: F811
    start = machines.job(SCRIPT, "--nnodes 2 --heartbeat-timeout 4", SLOW="1", STEPS="400")
    lost = [start(node, arguments=["told"]) for node in (0, 1)]
    lost[0].commits(), lost[0].commits()
    for each in lost:
        each.kill()
    (machines.folder / "hurry").touch()
    new = [start(node, arguments=[case]) for node in (0, 1)]
    assert [each.wait() for each in new] == [code] * 2
    assert ("StateLostError" in new[0].output, (machines.folder / "result").exists()) == (bool(code), not code)


@pytest.mark.long
def test_an_error_that_stays_ends_the_job_after_its_attempts(machines):  # noqa: F811
    start = machines.job(SCRIPT, "--nnodes 2")
    launchers = [start(node, arguments=["bug"]) for node in (0, 1)]
    assert [each.wait() for each in launchers] == [1, 1]
    assert len((machines.folder / "attempts").read_text()) in (3, 4)  # one more, to tell it from a broken machine
    assert "raise ZeroDivisionError" in "".join(each.output for each in launchers)


@pytest.mark.long
def test_the_survivors_keep_their_process_when_the_store_moves(machines):  # noqa: F811
    machines.use_endpoint()
    start = machines.job(
        SCRIPT, "--nnodes 3 --savepoint-every 1 --heartbeat-timeout 4 --rejoin-timeout 0", STRIKE="lose:0:3", SLOW="1"
    )
    gone, *survivors = (start(node, arguments=["told"]) for node in range(3))
    assert gone.wait() == -signal.SIGKILL
    assert set(machines.finish(*survivors).values()) == {f"result {TOTAL}"}
    assert "store has moved" in survivors[0].output and len(processes_of(survivors[0])) == 1
