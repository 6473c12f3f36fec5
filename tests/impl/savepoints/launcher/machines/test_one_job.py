"""A job survives the launcher of its store, and keeps its checkpoint folder to itself."""

import json
import os
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli.store_commands import status
from coxless.storage.files import names_in
from coxless.storage.objects import locate
from coxless.storage.ownership import Owner, write_owner
from tests.impl.savepoints.jobs import real_jobs, unmodified

pytestmark = real_jobs


@pytest.mark.long_after_first
@pytest.mark.parametrize("storage", ["folder", "s3"])
def test_the_store_moves_when_its_launcher_is_killed_and_a_replacement_finds_it(machines, request, storage):
    folder = request.getfixturevalue("s3").url if storage == "s3" else machines.folder / "checkpoints"
    endpoint, flags = (
        machines.use_endpoint(),
        f"--nnodes 2 --savepoint-every 2 --heartbeat-timeout 6 --checkpoint {folder}",
    )
    start = machines.job("paced.py", flags)
    gone, survivor = start(0), start(1)
    survivor.until(lambda: gone.told("checkpoint_saved", "position") + survivor.told("checkpoint_saved", "position"))
    gone.kill()
    survivor.until("machine 0 .* is lost")
    moved = survivor.until(r"store has moved to (\S+)")[1]
    for place in (endpoint, str(folder)):
        assert json.loads(CliRunner().invoke(status, ["--json", place]).stdout)["store"] == moved
    assert machines.finish(survivor, start(0)) == unmodified("paced.py", 2)
    assert [name for name in names_in(locate(folder)) if name.startswith((".terms", ".lease"))] == []


@pytest.mark.long
def test_two_of_three_move_the_store_and_train_on_while_their_folder_hangs(machines):
    machines.use_endpoint()
    owner = machines.folder / "checkpoints/.owner"
    flags = f"--nnodes 2:3 --savepoint-every 2 --heartbeat-timeout 4 --rejoin-timeout 0 --checkpoint {owner.parent}"
    gone, survivor, _ = map(machines.job("paced.py", flags), range(3))
    survivor.commits()
    os.mkfifo(machines.folder / "pipe")
    (machines.folder / "pipe").replace(owner)
    gone.kill()
    survivor.until("2 machines start 2 of 3")
    assert survivor.commits() > survivor.told("job_starting", "position")[-1] > 0


@pytest.mark.long
def test_a_replacement_without_access_is_refused_and_a_job_that_the_bucket_fails_exits_with_1(machines, s3):
    def serve(request, environ, respond, storage):
        is_denied = "=reader/" in environ["HTTP_AUTHORIZATION"] or re.search(r"0150/.*rank1\.slot", request)
        if not (request.startswith("PUT") and is_denied):
            return storage(environ, respond)
        respond("403 Forbidden", [])
        return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

    start = machines.job("paced.py", f"--nnodes 2 --savepoint-every 2 --advance-timeout 20 --checkpoint {s3.url}")
    with s3.intercepted(serve):
        first, gone = start(0), start(1)
        first.commits()
        gone.kill()
        reader = start(1, AWS_ACCESS_KEY_ID="reader")
        assert reader.wait() == 1 and "left out: it cannot write to the checkpoint folder" in reader.output
        (machines.folder / "hurry").touch()
        for each in (start(1), first):
            assert each.wait() == 1 and "has not confirmed step 150" in each.output
    assert (first.rescued / "savepoint-000000150/manifest.json").exists()


@pytest.mark.long
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_job_outlasts_an_outage_at_its_end_unless_it_is_stopped(machines, is_stopped):
    folder, away = machines.folder / "checkpoints", machines.folder / "unmounted"
    start = machines.job("paced.py", f"--nnodes 2 --savepoint-every 2 --checkpoint-interval 600 --checkpoint {folder}")
    launchers = start(0), start(1)
    launchers[0].until(lambda: any(each.told("checkpoint_saved", "position") for each in launchers))
    folder.rename(away)
    (machines.folder / "hurry").touch()
    rescue = Path(launchers[0].until(r"step 150 is saved in (\S+) meanwhile")[1])
    launchers[0].until("tried again in 4 s")
    assert (rescue / "savepoint-000000150/manifest.json").exists()
    if is_stopped:
        for each in launchers:
            each.process.terminate()
        assert [each.wait() for each in launchers] == [143, 143] and launchers[0].rescued == rescue
    else:
        away.rename(folder)
        assert machines.finish(*launchers) == unmodified("paced.py", 2)
        assert (folder / "savepoint-000000150/manifest.json").exists() and not rescue.exists()


@pytest.fixture
def start(machines):
    machines.meeting = ""
    return machines.job("paced.py", f"--ranks 1 --savepoint-every 2 --checkpoint {machines.folder}/checkpoints")


@pytest.mark.long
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
    first.commits()  # a savepoint that the folder has needs no rescue
    write_owner(machines.folder / "checkpoints", Owner("other", "second"))
    assert first.wait() == 1 and first.rescued
    assert "the job ends: another job (run 'second') has taken over" in first.output
