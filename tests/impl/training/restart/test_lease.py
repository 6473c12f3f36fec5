"""A folder has one job at a time, whether that keeps savepoints or trains with DataParallel."""

import json
import shutil
import tempfile
import threading
from contextlib import closing
from datetime import timedelta

import pytest
from torch.distributed import HashStore

import coxless
import coxless.hosts
from coxless._internal.processes import ProcessId
from coxless.errors import CheckpointError
from coxless.runtime import moving
from coxless.storage import disks, ownership, renewal
from coxless.storage.ownership import FolderTakenError, Lease, LeaseStatus, Observation, Stage, read_leases, read_owner
from coxless.storage.renewal import THREAD
from coxless.stores.listening import bind, listen
from coxless.training import DataParallel
from coxless.training.restart import lease as leases
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import FolderLease, Job
from tests.impl.savepoints.checkpoints.common import opened
from tests.impl.savepoints.checkpoints.storage.strikes import files_in
from tests.impl.training.joining import learn
from tests.impl.training.ranks import Crew, Harbour, build, leave
from tests.impl.training.restart.test_checkpoints import TRAINS, joined, positions, state_at
from tests.impl.training.restart.test_restart import TOTAL, job, written
from tests.project.tiers.polling import until

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.fixture(autouse=True)
def renewals(request, monkeypatch):
    """Only the slow tests have renewals in the background."""
    monkeypatch.setattr(renewal, "POLL", 0.05 if request.node.get_closest_marker("slow") else 1e3)


def dead():
    """An earlier process with this one's pid. No constant, since a test may run in a fork in another namespace."""
    return ProcessId.own()._replace(started="1")


def leased(folder, name="other", process=None, timeout=-1.0):
    """Another job's lease. By default its process lives and its timeout is over, so the verdict needs no wait."""
    lease = Lease(name, "", name, "host", process or ProcessId.own(), str(folder), "", timeout, Stage.RUNNING)
    ownership.write_lease(folder, f".lease-{name}", lease)


def test_each_rank_of_a_second_job_is_refused_and_changes_nothing(store, tmp_path):
    joined(tmp_path, "other").write(state_at(1), TRAINS)
    for name in read_leases(tmp_path):
        (tmp_path / name).unlink()
    leased(tmp_path)
    before = {name: content for name, content in files_in(tmp_path).items() if "lease" not in name}
    for error in job(store, [tmp_path] * 2):
        assert isinstance(error, FolderTakenError) and "(run 'other', process" in str(error)
    assert {name: files_in(tmp_path)[name] for name in before} == before and positions(tmp_path) == [1]
    assert {each.job for each in read_leases(tmp_path).values()} == {"other"}


def test_a_job_whose_process_is_gone_is_not_waited_for_and_its_partial_file_goes(tmp_path, monkeypatch):
    leased(tmp_path, process=dead(), timeout=600.0)
    (tmp_path / ".partial-0-position-000000009.pt").touch()
    monkeypatch.setattr(ownership.logger, "warning", lambda *_: pytest.fail("it waits"))
    joined(tmp_path, "new")
    assert read_owner(tmp_path).job == "new" and not list(tmp_path.glob(".partial-*"))
    assert [each.job for each in read_leases(tmp_path).values()] == ["new"]


def test_a_job_that_finds_the_folder_in_use_only_after_an_outage_is_refused(store, tmp_path, monkeypatch):
    def fail_once(self):
        monkeypatch.setattr(Checkpoints, "check", check)
        raise OSError("an outage")

    check = Checkpoints.check
    leased(tmp_path)
    monkeypatch.setattr(Checkpoints, "check", fail_once)
    assert [type(each) for each in job(store, [tmp_path])] == [FolderTakenError]


@pytest.mark.parametrize("run", ["one", "two"])
def test_a_job_that_has_lost_its_folder_writes_nothing_and_never_takes_it_back(tmp_path, run):
    first = joined(tmp_path, "one")
    first.write(state_at(1), TRAINS)
    first.lease.close()  # as if it had been frozen for the timeout
    second = joined(tmp_path, run, "second")
    second.lease.close()
    with pytest.raises(FolderTakenError, match="has taken over"):
        first.write(state_at(2), TRAINS)
    first.join(Job("one", "one"), begins=True)
    with pytest.raises(FolderTakenError, match="has taken over"):
        first.open()
    assert positions(tmp_path) == [1] and read_owner(tmp_path).job == "second"


def test_a_checkpoint_gets_no_name_if_the_folder_is_taken_during_its_write(tmp_path, monkeypatch):
    first, confirm = joined(tmp_path, "one"), disks.confirm_size

    def taken(path, size):
        confirm(path, size)
        if "position" in path.name:
            opened(tmp_path)

    monkeypatch.setattr(disks, "confirm_size", taken)
    with pytest.raises(FolderTakenError):
        first.write(state_at(1), TRAINS)
    assert positions(tmp_path) == []


def test_a_rank_that_joins_a_job_does_not_take_back_the_folder_which_that_has_lost(tmp_path):
    for run in ("one", "two"):
        joined(tmp_path, run).lease.close()
    with pytest.raises(FolderTakenError, match="run 'two'"):
        joined(tmp_path, "one", begins=False).write(state_at(1), TRAINS)
    joined(tmp_path, "one").write(state_at(2), TRAINS)  # a new launch may
    assert positions(tmp_path) == [2]


def test_a_rank_that_joins_may_write_where_an_earlier_run_has_written(tmp_path):
    joined(tmp_path, "one").lease.close()
    joined(tmp_path, "two", begins=False).write(state_at(1), TRAINS)
    assert positions(tmp_path) == [1]


def test_a_job_of_an_earlier_release_finds_the_run_that_has_replaced_it_and_can_replace_that(tmp_path):
    (tmp_path / ".runs").write_text("old")
    new = joined(tmp_path, "new")
    assert (tmp_path / ".runs").read_text() == "old\nnew"
    (tmp_path / ".runs").write_text("old\nnew\nold")
    with pytest.raises(FolderTakenError, match="run 'old'"):
        new.write(state_at(1), TRAINS)


@pytest.mark.parametrize(("name", "crew"), [("by its address", "after a loss"), ("by another address", "first")])
def test_a_rank_is_of_the_job_with_its_store_or_its_generation(tmp_path, name, crew):
    leased(tmp_path, "by its address")
    ownership.write_owner(tmp_path, ownership.Owner("by its address", "run", (), "first"))
    joined(tmp_path, "run", name, crew, begins=False).write(state_at(1), TRAINS)
    assert {each.job for each in read_leases(tmp_path).values()} == {"by its address"}


def alone(hosts):
    """A new group, whose run id and store address are those of any other."""
    if not hosts:
        return coxless.join(HashStore(), rank=0, world_size=1, run_id="job17")
    local = {"local_store": HashStore(), "local_rank": 0, "local_world_size": 1}
    return coxless.hosts.join(HashStore(), host=0, hosts=1, run_id="sharded", **local)


@pytest.mark.parametrize("hosts", [False, True])
def test_a_live_lease_stops_another_group_with_the_same_names(tmp_path, monkeypatch, hosts):
    lease_of = renewal.LeaseKeeper._lease_of
    monkeypatch.setattr(
        renewal.LeaseKeeper, "_lease_of", lambda *given: lease_of(*given)._replace(timeout=-1)
    )  # so that the verdict needs no wait
    with alone(hosts) as first, alone(hosts) as second:
        trainer = DataParallel(first, *build(0), checkpoint=tmp_path)
        for step in trainer.steps(1):
            learn(trainer, step, 0)
            with pytest.raises(FolderTakenError, match="is using"):
                next(iter(DataParallel(second, *build(0), checkpoint=tmp_path).steps(1)))


@pytest.mark.parametrize("begins_with_a_state", [False, True])
def test_a_job_stops_once_it_has_met_another_in_its_folder(store, tmp_path, monkeypatch, begins_with_a_state):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), checkpoint=(folder := tmp_path / "a"), every=2)
    folder.mkdir()
    if begins_with_a_state:
        trainer.load_state_dict(trainer.state_dict() | {"position": 1})
        leased(folder)

    def train():
        for step in trainer.steps(TOTAL):
            ownership.write_owner(folder, ownership.Owner("other"))
            learn(trainer, step, 0)
            written()

    with pytest.raises(FolderTakenError):
        train()
    leave(trainer)
    assert trainer.state_dict()["position"] <= 3


@pytest.mark.parametrize(
    ("launchers", "stage", "expected"),
    [
        ("ours", Stage.CUT_OFF, LeaseStatus.OWN),
        ("ours", Stage.RUNNING, LeaseStatus.REFUSED),
        ("restarted", Stage.CUT_OFF, LeaseStatus.REFUSED),
    ],
)
def test_ranks_without_a_quorum_yield_only_to_a_crew_of_their_own_launchers(
    tmp_path, monkeypatch, launchers, stage, expected
):
    def lease_under(name, stage):
        with alone(hosts=False) as crew, monkeypatch.context() as launched:
            crew.advance()
            (told := tmp_path / "told").write_text(json.dumps(moving.Whereabouts(("h0:1",), ("member", name))))
            launched.setenv(moving.STORE_FILE, str(told))
            found = leases.job_of(crew)
        return Lease(found.name, found.crew, found.run, "host", ProcessId(), "", "", 10.0, stage)

    seen = Observation(lease_under("ours", stage), renewed=True)
    assert ownership.verdict(lease_under(launchers, Stage.ACQUIRING), seen) is expected


def test_a_job_does_not_begin_beside_the_checkpoints_of_savepoints(store, tmp_path):
    owner = opened(tmp_path).job
    (tmp_path / "savepoint-000000007").mkdir()
    for error in job(store, [tmp_path] * 2):
        assert isinstance(error, CheckpointError) and "savepoints, such as savepoint-000000007" in str(error)
    assert read_owner(tmp_path).job == owner


def test_a_deleted_folder_is_made_anew_but_not_where_its_disk_was_mounted(tmp_path, monkeypatch, caplog):
    checkpoints = joined(folder := tmp_path / "saved", "run")
    shutil.rmtree(folder)
    with monkeypatch.context() as unmounted:
        unmounted.setattr(disks, "mount_of", lambda _: disks.Mount("/", "another"))
        with pytest.raises(OSError, match="no longer mounted"):
            checkpoints.write(state_at(1), TRAINS)
    assert not folder.exists()
    checkpoints.write(state_at(2), TRAINS)
    assert positions(folder) == [2] and "If the folder was deleted, so are its checkpoints" in caplog.text


@pytest.mark.slow
def test_the_lease_tells_of_a_stop_until_the_write_of_a_rank_that_has_left_is_over(store, tmp_path, monkeypatch):
    trainer, may_write = DataParallel(Crew(Harbour(store, 1), 0), *build(0), checkpoint=tmp_path), threading.Event()
    write = Checkpoints.write
    monkeypatch.setattr(Checkpoints, "write", lambda *given: may_write.wait(60) and write(*given))
    for step in trainer.steps(TOTAL):
        if step.position == 1:
            break
        learn(trainer, step, 0)
    trainer._driver.close(KeyboardInterrupt())
    try:
        assert read_leases(tmp_path)
        until(lambda: [each.stage for each in read_leases(tmp_path).values()] == [Stage.STOPPING], seconds=30)
    finally:
        may_write.set()
    written()
    assert (positions(tmp_path), read_leases(tmp_path)) == ([1], {})


def test_a_job_that_has_finished_leaves_no_lease_of_a_rank_that_has_died(store, tmp_path):
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), checkpoint=tmp_path)
    for step in trainer.steps(2):
        learn(trainer, step, 0)
    leased(tmp_path, read_owner(tmp_path).job, ProcessId())
    leave(trainer)
    assert read_leases(tmp_path) == {}


@pytest.mark.slow
def test_a_low_rank_keeps_the_folder_while_the_writer_is_dead_and_tells_of_a_stop(tmp_path):
    joined(tmp_path, "run").lease.close()
    deputy, _ = (joined(tmp_path, "run", "run", "", index, begins=False) for index in (2, 3))
    until(lambda: read_leases(tmp_path))
    deputy.lease.stage = lambda: Stage.STOPPING
    until(lambda: [each.stage for each in read_leases(tmp_path).values()] == [Stage.STOPPING])


@pytest.mark.slow
def test_the_same_command_is_refused_while_it_runs_and_resumes_when_it_has_ended(tmp_path):
    def train(total, body=lambda: None):
        times = {"heartbeat_interval": timedelta(seconds=1), "heartbeat_timeout": timedelta(seconds=4)}
        own = listen(bind("127.0.0.1", 0), "127.0.0.1")
        with coxless.join(own, rank=0, world_size=1, run_id="a", **times) as crew:
            trainer, made = DataParallel(crew, *build(0), checkpoint=tmp_path), []
            for step in trainer.steps(total):
                made.append(step.position)
                learn(trainer, step, 0)
                body()
        return made

    def second():
        with pytest.raises(FolderTakenError, match="is using"):
            train(TOTAL)

    assert train(1, second) == [0]
    assert train(3) == [1, 2]


@pytest.mark.parametrize(("place", "threads"), [(renewal.HOLDERS - 1, 1), (renewal.HOLDERS, 0)])
def test_only_the_lowest_participants_have_a_thread_that_renews_a_lease(tmp_path, place, threads):
    before = set(threading.enumerate())
    with closing(FolderLease(tmp_path)) as lease:
        lease.follow(Job("run", "job", place=place))
        assert [each.name for each in set(threading.enumerate()) - before].count(THREAD) == threads
