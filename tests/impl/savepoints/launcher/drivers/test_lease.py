"""A launcher's lease on the checkpoint folder."""

import os

import pytest

from coxless._internal.processes import ProcessId
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.launcher.drivers.leaseholder import Leaseholder
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.records import Ending, Outcome
from coxless.storage import ownership
from coxless.storage.ownership import (
    FolderTakenError,
    Lease,
    LeaseStatus,
    Observation,
    Owner,
    Stage,
    read_leases,
    read_owner,
    verdict,
    write_lease,
    write_owner,
)
from tests.impl.savepoints.launcher.states import MACHINES, training

OTHER = Lease("job6", "crew6", "run6", "host6", ProcessId(), "folder5", "", 3.0, Stage.RUNNING)


@pytest.fixture
def folder(tmp_path):
    made = Folder(tmp_path, "run")
    made.job, made.crew = "job5", "crew5"
    return made


@pytest.fixture
def holder(driver, folder):
    driver.state = training(2)
    write_owner(folder.path, Owner("job5"))
    return Leaseholder(driver, folder)


@pytest.fixture
def lease_after(clock, holder, folder):
    return lambda seconds: clock.sleep(seconds) or next(iter(read_leases(folder.path).values()), None)


def test_the_first_three_members_renew_four_times_in_each_timeout(driver, holder, lease_after):
    assert not holder.is_current
    assert [lease_after(each).renewals for each in (0.5, 2, 0.5, 2, 0.5, 2.5)] == [1, 1, 2, 2, 3, 4]
    for state in (training(3), training(0).with_ring(start=None)):
        driver.state = state
        assert lease_after(0.5) is None


def test_a_lease_tells_at_once_of_a_stop_and_of_a_large_state(driver, lease_after):
    for state, told in (
        (training(0).with_costs(size=6_700_000_000), (17, Stage.RUNNING)),
        (training(0, silence=1.0), (4, Stage.RUNNING)),
        (training(0).with_stop(since=999.0), (10, Stage.STOPPING)),
        (training(0).with_end(result=Ending(Outcome.FAILED)), (10, Stage.STOPPING)),
    ):
        driver.state = state
        lease = lease_after(0.5)
        assert (lease.timeout, lease.stage) == told


def test_a_slow_renewal_is_overdue_and_lengthens_the_timeout_for_a_while(clock, holder, lease_after, monkeypatch):
    lease_after(0.5)
    monkeypatch.setattr(ownership, "write_lease", lambda *_: clock.sleep(1100))
    assert [clock.sleep(each) or holder.is_current for each in (4.75, 0.25, 1)] == [True, False, False]
    monkeypatch.setattr(ownership, "write_lease", write_lease)
    assert [lease_after(each).timeout for each in (1097, 0.5)] == [3300, 3267]
    monkeypatch.setattr(ownership, "write_lease", lambda *_: clock.sleep(1100))
    clock.sleep(1)
    assert clock.seconds_of(holder.close) == 3


def test_a_failed_renewal_is_repeated_at_once(holder, folder, lease_after):
    lease_after(0.5)
    (folder.path / ".owner").unlink()
    assert lease_after(2.5).renewals == 1 and not holder.is_current and not holder.loss
    write_owner(folder.path, Owner("job5"))
    assert lease_after(0.5).renewals == 2 and holder.is_current


def test_a_job_that_has_lost_its_folder_says_so_and_never_takes_it_back(driver, holder, folder, lease_after):
    assert [holder.is_foreign(Owner("job6", crew=f"crew{n}")) for n in (4, 5, 6)] == [True, False, True]
    assert not holder.is_foreign(Owner())
    write_owner(folder.path, Owner("job6", "run6"))
    assert lease_after(1) is None and "run6" in holder.loss and not holder.is_current
    with pytest.raises(FolderTakenError):
        folder.take()
    for n in (4, 5, 6):
        driver.state = driver.state.with_ring(name=f"start {n}")
        assert bool(holder.loss) == (n == 5)


def test_a_job_that_has_ended_elsewhere_holds_no_lease(folder, lease_after):
    write_owner(folder.path, Owner("job5", ended=True))
    assert lease_after(1) is None


def test_a_new_job_shows_its_lease_before_it_waits_for_another_to_expire(clock, driver, folder, lease_after, caplog):
    driver.state, seen = training().with_ring(start=None), []
    write_lease(folder.path, ".lease-other", OTHER)
    assert (
        clock.seconds_of(
            folder.acquire, lambda: seen.append({each.stage for each in read_leases(folder.path).values()})
        )
        == 3
    )
    assert seen[0] == {Stage.ACQUIRING, Stage.RUNNING} and caplog.text.count("up to 3 s for a sign of life") == 1
    assert lease_after(0.5).stage is Stage.RUNNING and len(read_leases(folder.path)) == 1
    write_lease(folder.path, ".lease-other", OTHER)
    clock.after(2, write_lease, folder.path, ".lease-other", OTHER._replace(renewals=1))
    with pytest.raises(FolderTakenError, match="run6"):
        folder.acquire(bool)
    assert lease_after(0.5).job == "job6"


def test_only_the_first_member_of_a_job_that_ends_together_marks_its_own_folder(driver, folder):
    (folder.path / ".terms").mkdir()
    for n in (4, 5, 6):
        write_lease(folder.path, f".lease-{n}", OTHER._replace(job=f"job{n}"))
    for members, together, owner in (
        (("m0", "m1"), True, 5),
        (("m2", "m1"), True, 5),
        (("m1",), False, 5),
        (("m1",), True, 4),
        (("m1",), True, 6),
        (("m1", "m0"), True, 5),
    ):
        assert (folder.path / ".terms").exists() and len(read_leases(folder.path)) == 3
        write_owner(folder.path, Owner(f"job{owner}"))
        driver.state = training().with_ring(view=on.View(MACHINES[1], members)).with_end(together=together)
        Leaseholder(driver, folder).close()
    assert read_owner(folder.path).ended and sorted(os.listdir(folder.path)) == [".lease-4", ".lease-6", ".owner"]


def test_a_lease_is_judged_by_equal_names_and_expires_within_ten_minutes():
    for field, same, other in (
        ("job", LeaseStatus.OWN, LeaseStatus.REFUSED),
        ("crew", LeaseStatus.OWN, LeaseStatus.REFUSED),
        ("folder", LeaseStatus.REFUSED, LeaseStatus.EXPIRED),
    ):
        own = OTHER._replace(job="job5", crew="crew5")
        seen = [Observation(OTHER._replace(**{field: f"{field}{n}"}), silent=3.0, alive=True) for n in (4, 5, 6)]
        assert [verdict(own, each) for each in seen] == [other, same, other]
    endless = [Observation(OTHER._replace(timeout=1e9), silent=each) for each in (599.5, 600, 601)]
    assert [verdict(own, each) for each in endless] == [LeaseStatus.WAIT, LeaseStatus.EXPIRED, LeaseStatus.EXPIRED]
