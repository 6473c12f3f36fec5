"""A job survives the launcher of its store, and keeps its checkpoint folder to itself."""

import json
import signal

import pytest
from click.testing import CliRunner

from coxless.cli.store_commands import status
from coxless.savepoints.checkpoints.ownership import Owner, write_owner
from coxless.stores.listening import bind
from tests.impl.savepoints.jobs import real_jobs, unmodified

pytestmark = real_jobs


def test_the_store_moves_when_its_launcher_is_killed_and_a_replacement_at_the_old_address_finds_it(machines):
    folder = machines.folder / "checkpoints"
    with bind("127.0.0.1", 0) as reserved:
        port = reserved.getsockname()[1]
        machines.meeting = f"--master-addr 127.0.0.1 --master-port {port}"
        flags = f"--nnodes 2 --nproc-per-node 1 --savepoint-every 2 --heartbeat-timeout 4 --checkpoint {folder}"
        start = machines.job("layouts.py", flags, LAYOUT="zero", FAULTS="lose:0:7")
        gone, survivor = start(0), start(1)
        assert gone.wait() == -signal.SIGKILL
        survivor.until("machine 0 .* is lost")
        moved = survivor.until(r"store has moved to (\S+)")[1]
        for place in (f"127.0.0.1:{port}", str(folder)):
            assert json.loads(CliRunner().invoke(status, ["--json", place]).stdout)["store"] == moved
        assert machines.finish(survivor, start(0)) == unmodified("layouts.py", 2, LAYOUT="zero")
    assert [each.name for each in folder.glob(".*")] == [".owner"]


@pytest.fixture
def start(machines):
    machines.meeting = ""
    return machines.job("paced.py", f"--ranks 1 --savepoint-every 2 --checkpoint {machines.folder}/checkpoints")


def test_a_second_job_on_the_folder_is_refused_before_its_first_step_and_a_resubmitted_one_resumes(machines, start):
    first = start(None)
    first.until("checkpoint of step")
    second = start(None)
    assert second.wait() == 1 and f"process {first.process.pid} on host" in second.output
    assert "] step" not in second.output
    first.kill()
    again = start(None)
    assert machines.finish(again) == unmodified("paced.py", 1) and again.told("checkpoint_loaded", "position")


@pytest.mark.long
def test_a_job_whose_folder_was_taken_over_ends_with_its_state_rescued(machines, start):
    first = start(None)
    first.until("checkpoint of step")
    write_owner(machines.folder / "checkpoints", Owner("other", "second"))
    assert first.wait() == 1 and first.rescued
    assert "the job ends: another job (run 'second') has taken over" in first.output
