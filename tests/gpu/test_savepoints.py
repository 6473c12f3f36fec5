"""How a savepoint leaves one device: streams, page-locked memory, and room."""

import pytest
import torch

from tests.gpu.jobs import shares_job

pytestmark = shares_job("savepoints", 25)


def run(gpus, **variables):
    job = gpus.run("two_streams.py", 1, "--savepoint-every", 8, "--no-standby", **variables)
    assert (job.code, job.told("savepoint_resumed", "position")) == (0, [8])
    assert len(job.told("rank_failed", "reason")) == 1
    return job


def wrong_sums(job):
    expected = 24 * torch.arange(40_000.0).view(200, 200)
    return {name for name, found in job.results[0]["sums"].items() if not torch.equal(found, expected)}


@pytest.fixture(scope="module")
def crowded(machine):
    return run(machine.at(machine.folder / "crowded"), FAULTS="kill:0:8", CROWDED=1)


def test_a_savepoint_has_the_work_of_all_streams_and_needs_no_room_for_a_copy(crowded):
    assert not wrong_sums(crowded)
    assert crowded.told("savepoint_committed", "position") == [8, 16, 24]


def test_slots_are_page_locked_in_the_background_and_outside_the_measured_pause(crowded):
    assert "coxless-slots" in crowded.results[0]["locked_by"]
    assert max(crowded.told("savepoint_committed", "seconds")) < 3600


def test_a_step_of_a_range_gets_no_synchronization_and_no_allocation(crowded):
    for step in (13, 14, *range(17, 23)):
        assert not any(crowded.cost_of(0, step).values()), step
    assert any(crowded.cost_of(0, 15).values())  # that of the savepoint


@pytest.mark.stand_in  # on a GPU it is a race
@pytest.mark.parametrize(
    ("module", "stale"),
    [("client", {"on_the_side"}), ("writer", {"dense", "on_the_side"}), ("devices", {"on_the_side"})],
    ids=["before the copies", "after the copies", "around the restore"],
)
def test_a_savepoint_without_its_synchronization_is_wrong(gpus, module, stale):
    assert wrong_sums(run(gpus, FAULTS="kill:0:8", UNSYNCHRONIZED=f"coxless.savepoints.rank.client.{module}")) == stale


@pytest.fixture(scope="module")
def sick(machine):
    return run(machine.at(machine.folder / "sick"), FAULTS="ecc:0:15", STAND_IN_LOCKABLE_BYTES=100 << 10)


@pytest.mark.stand_in
def test_a_savepoint_whose_own_wait_meets_an_ecc_error_is_not_used(sick):
    assert "uncorrectable ECC error" in sick.told("rank_failed", "reason")[0]
    assert not wrong_sums(sick)


@pytest.mark.stand_in
def test_memory_that_can_be_page_locked_only_in_part_gives_a_warning(sick, crowded):
    assert "cudaHostRegister gives error 2" in sick.log and "cudaHostRegister" not in crowded.log
    assert crowded.results[0]["pinned"] >= 2 * 2 * 160_000  # two dense tensors, twice since the kill
