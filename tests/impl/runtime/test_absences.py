"""One rank of a crew logs a long wait, a dropped rank and a lost store, and the end of each. The times are defaults."""

import re
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from coxless import Crew
from coxless.protocol.values import DEAD
from tests.impl.simulated import Line, Site

SILENT = (
    "waiting for {} in iteration 3: no heartbeat for 10 s. The crew goes on without {} after 30 s (heartbeat_timeout)"
)


def start(site: Site, rank: int, *, slow: float = 0.0, until: int | None = None, **options: Any) -> Any:
    """Start a rank whose steps take 2 s. The third takes `slow` seconds more."""

    def loop(crew: Crew) -> None:
        for iteration in crew.iterations(until=until):
            site.clock.sleep(2 + slow * (iteration.number == 3))

    return site.start(rank, loop, **options)


def in_iteration_3(site: Site, size: int = 3, **options: Any) -> list[Any]:
    ranks = [start(site, rank, world_size=size, **options) for rank in range(size)]
    assert site.run(5) == []
    return ranks


def without_numbers(lines: list[Line]) -> list[tuple[int, str]]:
    """The lines, with N for the times and iterations that depend on the order of the threads."""
    return [(rank, re.sub(r"(after|for|Iteration|was) [\d.]+", r"\1 N", text)) for rank, text in lines]


@pytest.mark.parametrize(("victim", "speaker", "others"), [(1, 0, "0, 2"), (0, 1, "1, 2")])
def test_the_lowest_survivor_logs_the_wait_the_drop_and_the_return(site, victim, speaker, others):
    site.clock.kill(in_iteration_3(site)[victim])
    assert site.run(10) == []
    assert site.run(15) == [(speaker, SILENT.format(f"rank {victim}", "it"))]
    assert site.run(15) == [
        (
            speaker,
            f"rank {victim} is dropped: no heartbeat for 30 s. Iteration 4 has ranks {others}. The pause was 30 s",
        )
    ]
    start(site, victim)
    assert without_numbers(site.run(10)) == [(speaker, f"rank {victim} is back. Iteration N has ranks 0, 1, 2")]


def test_a_rank_that_restarts_before_the_others_advance_ends_the_wait(site):
    site.clock.kill(in_iteration_3(site)[1])
    assert site.run(15) == [(0, SILENT.format("rank 1", "it"))]
    start(site, 1)
    asks, *lines = site.run(40)
    assert (asks.rank, "waiting for a sign of life" in asks.text) == (1, True)
    assert lines == [(0, "rank 1 is back after a restart. Iteration 4 has ranks 0, 1, 2")]


def test_a_rank_that_was_only_stopped_ends_the_wait(site):
    stopped = in_iteration_3(site)[1]
    site.clock.freeze(stopped)
    assert site.run(21) == [(0, SILENT.format("rank 1", "it"))]
    site.clock.thaw(stopped)
    assert site.run(40) == [(0, "the wait for rank 1 is over after 20 s. Iteration 4 has ranks 0, 1, 2")]


def test_a_wait_in_a_collective_ends_in_the_log_although_the_barrier_sees_no_trouble(site):
    returned = []

    def loop(crew: Crew) -> None:
        for iteration in crew.iterations():
            site.clock.sleep(2)
            while iteration.number == 3 and not returned:
                assert crew.trouble() is None
                site.clock.sleep(0.05)

    ranks = [site.start(rank, loop) for rank in range(3)]
    site.run(5)
    site.clock.freeze(ranks[2])
    assert site.run(15) == [(0, SILENT.format("rank 2", "it"))]
    site.clock.thaw(ranks[2])
    returned.append(True)
    assert site.run(1) == [(0, "the wait for rank 2 is over after 14 s. Iteration 4 has ranks 0, 1, 2")]


@pytest.mark.slow
@pytest.mark.parametrize(("late", "speaker"), [(2, 0), (0, 1)])
def test_a_slow_rank_with_heartbeats_is_named_once(site, late, speaker):
    for rank in range(3):
        start(site, rank, slow=100 * (rank == late))
    waiting, over = without_numbers(site.run(110))
    assert waiting[0] == speaker and waiting[1].startswith(f"waiting for rank {late}: its loop on host")
    assert over == (speaker, f"the wait for rank {late} is over after N s. Iteration N has ranks 0, 1, 2")


def test_the_ranks_of_a_lost_machine_share_their_lines(site):
    for process in in_iteration_3(site, 5)[:3]:
        site.clock.kill(process)
    assert site.run(40) == [
        (3, SILENT.format("ranks 0, 1, 2", "them")),
        (3, "ranks 0, 1, 2 are dropped: no heartbeat for 30 s. Iteration 4 has ranks 3, 4. The pause was 30 s"),
    ]


def test_a_rank_that_leaves_and_a_new_rank_are_no_warning(site):
    for rank in range(3):
        start(site, rank, until=2 if rank == 1 else None)
    assert site.run(20) == []
    start(site, 3, world_size=4)
    assert site.run(20) == []


def test_a_crew_that_is_too_small_does_not_promise_to_go_on(site):
    site.clock.kill(in_iteration_3(site, min_ranks=3)[1])
    (line,) = site.run(60)
    assert line.text.endswith("no heartbeat for 10 s. The crew cannot go on without it: min_ranks is 3")


def test_a_rank_that_has_left_is_named_if_the_crew_needs_it(site):
    for rank in range(3):
        start(site, rank, until=2 if rank == 1 else None, min_ranks=3)
    assert site.run(60) == [
        (0, "waiting for rank 1 in iteration 3: ended or left. The crew cannot go on without it: min_ranks is 3")
    ]


def test_the_end_of_a_long_founding_is_logged(site):
    for rank in (1, 2):
        start(site, rank, join_timeout=timedelta(seconds=40))
    waiting, over = site.run(45)
    assert waiting.rank == 1 and waiting.text.startswith("founding has waited 30 s for ranks [0]")
    assert over == (1, "the wait for rank 0 is over after 40 s. Iteration 1 has ranks 1, 2")


def test_under_a_launcher_a_drop_and_a_return_have_one_line_each(site, tmp_path: Path):
    def launched(rank: int) -> Any:
        local = {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": "3", "COXLESS_END_FILE": str(tmp_path / str(rank))}
        return start(site, rank, environment=local)

    ranks = [launched(rank) for rank in range(3)]
    site.run(5)
    site.clock.kill(ranks[1])
    site.server.data.update({key: DEAD.encode() for key in site.server.data if "heartbeat_1." in key})
    ((speaker, drop),) = site.run(5)
    assert speaker == 0
    assert re.fullmatch(
        r"rank 1 is dropped: its process has ended. Iteration 4 has ranks 0, 2. The pause was \d+ ms", drop
    )
    launched(1)
    assert without_numbers(site.run(5)) == [(0, "rank 1 is back. Iteration N has ranks 0, 1, 2")]


def test_a_rank_that_an_exception_makes_leave_is_dropped_and_the_failed_step_is_part_of_the_pause(site):
    def loop(crew: Crew) -> None:
        with suppress(KeyError), crew:
            for iteration in crew.iterations():
                site.clock.sleep(2)
                if (crew.rank, iteration.number) == (1, 3):
                    raise KeyError
                crew.vote(iteration.number != 3)

    for rank in range(3):
        site.start(rank, loop)
    ((_, drop),) = site.run(10)
    assert re.fullmatch(r"rank 1 is dropped: it has raised KeyError. Iteration 4 has .* The pause was 2.\d s", drop)


@pytest.mark.slow
def test_one_rank_logs_a_lost_store_and_its_return(site):
    in_iteration_3(site)
    site.server.kill()
    assert site.run(20) == [(0, "the store at simulated:29400 is away (connection refused): waiting for it")]
    site.server.restart()
    lines = without_numbers(site.run(10))
    assert [line for line in lines if "restored" not in line[1]] == [
        (0, "the store at simulated:29400 is back, after N s")
    ]
    site.server.kill()
    assert [line.rank for line in site.run(5)] == [0], "the second outage begins anew"


@pytest.mark.slow
def test_a_store_that_has_died_with_the_first_rank_is_logged_by_the_others(site):
    site.clock.kill(in_iteration_3(site)[0])
    site.server.kill()
    assert site.run(25) == []
    assert sorted((rank, "is away" in text) for rank, text in site.run(40)) == [(1, True), (2, True)]
    site.server.restart()
    assert sorted(rank for rank, text in site.run(5) if "is back" in text) == [1, 2]
