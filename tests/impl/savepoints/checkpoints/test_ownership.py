"""A job gets a checkpoint folder only when no other job runs on it."""

import json
import os
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from coxless._internal.processes import ProcessId
from coxless.cli.store_commands import status
from coxless.storage import ownership
from coxless.storage.ownership import FolderTakenError, Lease, Owner, Stage

OWN = Lease("m", "crew", "new", "here", ProcessId(), "ckpt", "", 10.0, Stage.ACQUIRING)
OTHER = Lease("a", "other crew", "old", "there", ProcessId(7), "ckpt", "", 10.0, Stage.RUNNING)


@pytest.fixture
def acquire(tmp_path, monkeypatch):
    """Wait for a lease that is renewed every 2 s until some time. Returns the seconds that this has taken."""

    def run(lease, renewed_until=0.0, releases=False, encode=json.dumps):
        def sleep(seconds):
            clock.now += 2.0 * bool(seconds)
            if clock.now <= renewed_until:
                file.write_text(encode(lease._replace(renewals=int(clock.now // 2))))
            elif releases:
                file.unlink()

        file, clock = tmp_path / ".lease-1", SimpleNamespace(now=0.0, sleep=sleep, monotonic=lambda: clock.now)
        monkeypatch.setattr(ownership, "time", clock)
        sleep(0.0)
        ownership.await_other_leases(tmp_path, OWN, lambda: None)
        return clock.now

    return run


@pytest.mark.parametrize("stage", [Stage.RUNNING, Stage.ACQUIRING])
def test_a_job_that_renews_its_lease_keeps_the_folder_and_is_named(acquire, stage):
    with pytest.raises(FolderTakenError, match=r"run 'old', process 7 on host there.* folder of its own"):
        acquire(OTHER._replace(stage=stage), renewed_until=99)


def test_the_lease_of_a_killed_job_expires_after_its_timeout(acquire, tmp_path):
    assert acquire(OTHER) == 10.0 and not list(tmp_path.iterdir())


@pytest.mark.parametrize("encode", [lambda lease: json.dumps(lease)[:-1], lambda lease: json.dumps([*lease, "more"])])
def test_a_lease_that_does_not_parse_is_awaited_like_any_other(acquire, tmp_path, encode):
    assert acquire(OTHER, encode=encode) == OWN.timeout and not list(tmp_path.iterdir())
    with pytest.raises(FolderTakenError, match="whose lease cannot be read"):
        acquire(OTHER, renewed_until=99, encode=encode)


def test_a_half_written_renewal_is_no_sign_of_life_and_keeps_the_timeout_of_its_lease(acquire):
    def cut_renewals(lease):
        return "" if lease.renewals else json.dumps(lease)

    assert acquire(OTHER._replace(timeout=50.0), renewed_until=2, encode=cut_renewals) == 52.0


@pytest.mark.parametrize(
    "lease", [OTHER._replace(stage=Stage.STOPPING), OTHER._replace(stage=Stage.ACQUIRING, job="z")]
)
def test_a_last_upload_beyond_the_timeout_is_awaited_and_so_is_a_rival_that_will_give_way(acquire, lease):
    assert acquire(lease, renewed_until=60, releases=True) == 62.0


@pytest.mark.parametrize("same", [{"job": OWN.job}, {"crew": OWN.crew}])
def test_the_leases_of_the_same_job_or_crew_delay_nothing(acquire, same):
    assert acquire(OTHER._replace(**same), renewed_until=99) == 0.0


def test_on_the_same_host_the_process_decides_unless_the_folder_is_a_copy(acquire):
    alive = OTHER._replace(process=ProcessId.own())
    with pytest.raises(FolderTakenError, match=f"process {os.getpid()}"):
        acquire(alive)
    assert acquire(alive._replace(folder="the original")) == 10.0
    assert acquire(OTHER._replace(process=ProcessId.own()._replace(started="1"))) == 0.0


@pytest.mark.parametrize(
    ("content", "owner"),
    [(b'{"job": "j", "run": "r", "damaged": ["p"]}', Owner("j", "r", ("p",))), (b"[1]", Owner()), (b"\xff", Owner())],
)
def test_the_owner_of_the_last_release_is_read_and_a_damaged_one_names_no_job(tmp_path, content, owner):
    (tmp_path / ".owner").write_bytes(content)
    assert ownership.read_owner(tmp_path) == owner


@pytest.mark.parametrize(("job", "said"), [("a", "only there reaches the store"), ("b", "no running job")])
def test_status_says_why_a_folder_leads_to_no_store(tmp_path, job, said):
    ownership.write_owner(tmp_path, Owner(job))
    (tmp_path / ".lease-1").write_text(json.dumps(OTHER._replace(store="127.0.0.1:1")))
    result = CliRunner().invoke(status, [str(tmp_path)])
    assert result.exit_code == 1 and said in result.output
