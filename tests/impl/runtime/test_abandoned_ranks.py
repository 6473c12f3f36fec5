"""A crew waits for missing ranks, but not for one that its supervisor will not start again."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist

import coxless
from coxless.launcher import dead_marks
from coxless.launcher.dead_marks import DeadMarker
from coxless.launcher.supervisor import Supervisor
from coxless.protocol import keys
from coxless.protocol.values import parse_record
from coxless.stores.server import StoreServer
from tests.conftest import RUN
from tests.impl.crews import crew_of, in_threads, inside

LONG = timedelta(minutes=4)
"""A join timeout that no test has the time for."""


def mark_abandoned(address: str, *ranks: int, run_id: str = RUN) -> None:
    marker = DeadMarker(address, lambda rank, tokens: None, run_id=run_id)
    for rank in ranks:
        marker.abandon(rank)
    marker.close(60)


def word(address: str, rank: int) -> Any:
    return inside(address).compare_set(keys.abandoned(rank), keys.PROBE, keys.PROBE).decode()


def found(address: str, rank: int, size: int, **options: Any) -> int:
    with crew_of(address, rank, size, **{"join_timeout": LONG, **options}) as crew:
        return crew.advance().world_size


@pytest.mark.slow
def test_a_rank_that_is_abandoned_before_it_joined_is_not_waited_for(address: str) -> None:
    mark_abandoned(address, 1, 3)
    assert in_threads(2, lambda n: found(address, 2 * n, 4)) == [2, 2]


def test_where_the_ranks_agree_on_a_run_the_word_waits_until_there_is_one(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COXLESS_RUN_ID")
    marker = DeadMarker(address, lambda rank, tokens: None)
    marker.abandon(1)
    assert found(address, 0, 2) == 1
    marker.close()


@pytest.mark.slow
def test_a_rank_that_was_abandoned_and_joins_all_the_same_is_waited_for_again(address: str) -> None:
    """The mark says how many processes the rank had had."""
    mark_abandoned(address, 1)
    inside(address).add(keys.incarnation(1), 1)
    with pytest.raises(coxless.IterationTimeoutError, match=r"rank 1 \(never joined\)"):
        found(address, 0, 2, timeout=timedelta(seconds=1.5))


def test_a_supervisor_takes_back_what_an_earlier_one_said_of_its_ranks(address: str) -> None:
    mark_abandoned(address, 0, 1, 2)
    with Supervisor([sys.executable, "-S", "-c", ""], ranks=2, world_size=3, store=address, run_id=RUN):
        pass
    assert [word(address, rank) for rank in range(3)] == [keys.PROBE, keys.PROBE, "0"]


@pytest.mark.slow
def test_min_ranks_that_cannot_be_reached_is_an_error_at_once(address: str) -> None:
    mark_abandoned(address, 1, 2)
    expected = (
        "founding: ranks 1, 2 never joined and will not be started again, and min_ranks is 2: the job cannot begin"
    )
    with pytest.raises(coxless.CrewEndedError, match=expected):
        found(address, 0, 3, min_ranks=2)


@pytest.mark.slow
def test_the_mark_is_written_after_founding_too(address: str) -> None:
    assert found(address, 0, 1) == 1
    mark_abandoned(address, 0, 1)
    assert [word(address, 0), word(address, 1)] == ["1", "0"]


def test_await_return_ends_when_the_rank_has_signed_and_it_takes_part_next(address: str) -> None:
    with crew_of(address, 0, 1) as crew, ThreadPoolExecutor(1) as pool:
        crew.advance()
        assert crew.await_return([0, 1], timedelta(0)) == {1}
        coming = pool.submit(found, address, 1, 2)
        assert crew.await_return([1], LONG) == frozenset()
        assert (crew.advance().world_size, coming.result()) == (2, 2)


def test_await_return_waits_only_for_ranks_that_may_come(address: str) -> None:
    with crew_of(address, 0, 1) as crew:
        crew.advance()
        mark_abandoned(address, 1)
        assert crew.await_return([1], LONG) == {1}
        assert crew.await_return([1, 2], timedelta(seconds=0.3)) == {1, 2}
        assert crew._pace.in_collectives >= 0.3


def test_the_signature_of_a_dead_process_is_no_return(address: str) -> None:
    with crew_of(address, 0, 1) as crew:
        crew.advance()
        inside(address).set(keys.arrived(1), "1.1-aa.j,2.1-bb.j,")
        inside(address).set(keys.heartbeat("1.1-aa"), "dead")
        assert crew.await_return([1, 2], timedelta(0)) == {1}


def test_await_return_ends_when_the_crew_has_moved_on(address: str) -> None:
    with crew_of(address, 0, 1) as crew:
        crew.advance()
        record = parse_record(inside(address).get(keys.REGISTER).decode())
        inside(address).set(keys.REGISTER, str(record._replace(iteration=2)))
        assert crew.await_return([1], LONG) == frozenset()


def test_await_return_ends_when_the_store_has_lost_the_iteration(address):
    with crew_of(address, 0, 1) as crew:
        crew.advance()
        inside(address).delete_key(keys.REGISTER)
        assert crew.await_return([1], timedelta(seconds=1)) == frozenset()


@pytest.mark.slow
def test_await_return_waits_through_an_outage_of_the_store(address: str, server: StoreServer) -> None:
    with crew_of(address, 0, 1) as crew:
        crew.advance()
        server.stop()
        began = time.monotonic()
        try:
            assert crew.await_return([1], timedelta(seconds=1)) == {1}
        finally:
            waited = time.monotonic() - began
            server.start()
        assert waited >= 1
        assert crew.advance(timeout=LONG).number == 2


def test_a_store_that_dies_while_a_supervisor_starts_is_a_clear_error(address, monkeypatch):
    def dies(*arguments):
        raise dist.DistNetworkError("Connection reset by peer\nException raised from recvBytes")

    monkeypatch.setattr(dead_marks, "unmark_abandoned", dies)
    told = "failed before any rank was started, so start again: Connection reset by peer$"
    with pytest.raises(coxless.StoreUnreachableError, match=told):
        dead_marks.expect_ranks(address, RUN, [0])
