"""Who is named as a straggler in the log, by whom, when, and what that costs the store."""

import logging
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

import pytest

from coxless.metrics.pace import Step
from coxless.protocol.notes import ProcessNote
from coxless.protocol.values import Member
from coxless.runtime.peers import stragglers
from coxless.runtime.peers.stragglers import StragglerWatch
from tests.impl.crews import crew_of, in_threads

BEAT = 5.0


class Outcome(NamedTuple):
    named: list[tuple[float, int, int]]
    """When, by which rank, and which one."""
    surveys: int


def watched(size: int, work: Callable[[float, int], float], *, seconds: float, collective: float = 0.0) -> Outcome:
    """A crew with the default heartbeats. work(time, rank): how long the rank computes in a step then."""
    members = [Member(rank, 1, "ab") for rank in range(size)]
    watches = [StragglerWatch() for _ in members]
    named, surveys, now = [], 0, 0.0
    while now < seconds:
        own = [work(now, rank) for rank in range(size)]
        taken = max(own) + collective
        now += max(BEAT, taken)
        notes = {m.rank: ProcessNote(str(m), f"h{m.rank}", step=taken, waited=taken - own[m.rank]) for m in members}
        for me, watch in zip(members, watches, strict=True):
            if watch.wants_notes(me, members, Step(taken, notes[me.rank].waited), now):
                surveys += 1
                named += [(now, me.rank, each.member.rank) for each in watch.to_name(me, members, notes, now)]
    return Outcome(named, surveys)


@pytest.mark.parametrize(("size", "slow"), [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2), (16, 7)])
@pytest.mark.parametrize("collective", [0.0, 0.2])
def test_a_straggler_is_named_once_by_one_rank_within_a_minute(size: int, slow: int, collective: float) -> None:
    def work(now: float, rank: int) -> float:
        return 0.5 if rank == slow and now >= 100 else 0.1

    ((at, _, named),) = watched(size, work, seconds=7200, collective=collective).named
    assert named == slow
    assert 100 < at <= 160


def test_nobody_is_said_to_wait_longer_than_a_step_takes():
    members = [Member(rank, 1, "ab") for rank in range(3)]
    measured = [(0.150, 0.149), (0.150, 0.0), (0.160, 0.159)]  # rank 2 has measured other, slower iterations
    notes = {m.rank: ProcessNote(str(m), "h", step=s, waited=w) for m, (s, w) in zip(members, measured, strict=True)}
    assert stragglers.stragglers(members, notes) == [(members[1], "h", 0.150, 0.150)]


def test_all_ranks_of_a_slow_host_are_named() -> None:
    said = watched(8, lambda now, rank: 0.5 + (now + rank) % 3 / 100 if rank < 4 else 0.1, seconds=600)
    assert sorted(each[1:] for each in said.named) == [(7, 0), (7, 1), (7, 2), (7, 3)]


def test_a_straggler_is_named_again_when_it_is_much_worse_or_after_it_had_recovered() -> None:
    worse = watched(3, lambda now, rank: 0.1 if rank != 1 else 0.3 if now < 300 else 1.0, seconds=3600)
    again = watched(3, lambda now, rank: 0.3 if rank == 1 and not 300 < now < 3000 else 0.1, seconds=3600)
    assert (len(worse.named), len(again.named)) == (2, 2)


@pytest.mark.parametrize(
    "work",
    [
        lambda now, rank: 0.1,
        lambda now, rank: 20.0 if now > 100 else 0.1,
        lambda now, rank: 250.0 if rank == 1 and now == 100 else 0.1,
        lambda now, rank: 0.5 if rank == 1 and 100 <= now < 115 else 0.1,
    ],
    ids=["healthy", "slow on all ranks", "one long evaluation", "a short spell"],
)
def test_without_a_straggler_nobody_reads_a_note(work: Callable[[float, int], float]) -> None:
    assert watched(8, work, seconds=1000) == ([], 0)


def test_a_large_crew_with_long_collectives_reads_its_notes_twice_in_ten_minutes() -> None:
    assert watched(256, lambda now, rank: 0.1, seconds=600, collective=0.3) == ([], 2)


def test_ranks_that_are_slow_in_turns_are_not_named() -> None:
    assert watched(64, lambda now, rank: 0.5 if rank == now // BEAT % 64 else 0.1, seconds=300).named == []


@pytest.mark.long
def test_the_log_of_a_real_crew_names_its_straggler(
    address: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stragglers, "SPELL", 1.0)
    over, deadline = threading.Event(), time.monotonic() + 60

    def told() -> list[logging.LogRecord]:
        return [record for record in caplog.records if getattr(record, "event", "") == "straggler"]

    def body(rank: int) -> None:
        with crew_of(address, rank, 3) as crew:
            for _ in crew.iterations():
                time.sleep(0.15 * (rank == 1))
                if told() or time.monotonic() > deadline:
                    over.set()
                if over.is_set():
                    break

    in_threads(3, body)
    (record,) = told()
    details = record.__dict__["details"]
    assert (record.levelno, details["rank"], details["suspect"]) == (logging.WARNING, 0, 1)
    assert 0.2 * details["step"] < details["seconds"] <= details["step"]
    assert record.getMessage().startswith(f"rank 1 on {details['host']} is a straggler: of ")
