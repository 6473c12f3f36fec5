"""A crew of one on a store in memory: what a call leaves behind for the next one."""

import math
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist

import coxless
from coxless import Crew, Iteration
from coxless.protocol import keys
from coxless.protocol.values import Beat, Member
from coxless.runtime.run_identity import prefix_of
from tests.conftest import RUN
from tests.impl.crews import inside

OTHER, GONE = Member(1, 1, "b"), Member(2, 1, "c")


def join(store: Any = None, **options: Any) -> Crew:
    return coxless.join(store or dist.HashStore(), **{"rank": 0, "world_size": 1, **options})


@pytest.fixture
def crew() -> Iterator[Crew]:
    with join() as crew:
        yield crew


# --- votes


def test_an_advance_that_was_cut_short_keeps_the_vote_that_was_given_first(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its caller repeats it, as for any timeout, with no vote or with another one."""
    crew.advance()
    crew.advance()
    connection = crew._driver.connection

    def away(deadline: float) -> None:
        raise coxless.StoreUnreachableError("away")

    with monkeypatch.context() as patch:
        patch.setattr(connection, "reconnect", away)
        connection.broken = True
        for vote in (False, True, True):
            with pytest.raises(coxless.StoreUnreachableError):
                crew.advance(vote)
    again = crew.advance()
    assert (again.number, again.committed, again.holds) == (3, False, True)
    assert crew.advance().committed


def test_a_vote_is_that_of_one_iteration(crew: Crew) -> None:
    committed = {}
    for iteration in crew.iterations(until=5):
        committed[iteration.number] = iteration.committed
        if iteration.number == 2:
            crew.vote(False, holds=True)
    assert committed == {1: False, 2: True, 3: False, 4: True, 5: True}
    assert crew.iteration is not None
    assert (crew.iteration.number, crew.iteration.committed) == (6, True)


def test_whoever_fails_holds_the_state_if_it_held_it_before_unless_it_says_otherwise(crew: Crew) -> None:
    assert not crew.advance().holds, "nobody does at founding"
    assert not crew.advance(False).holds
    assert crew.advance(False, holds=True).holds
    assert crew.advance(False).holds
    assert not crew.advance(False, holds=False).holds
    assert crew.advance().holds


def test_an_iteration_that_is_the_last_one_is_yielded(crew: Crew) -> None:
    assert [iteration.number for iteration in crew.iterations(until=1)] == [1]
    assert [iteration.number for iteration in crew.iterations(until=1)] == []
    assert [iteration.number for iteration in crew.iterations(until=2)] == [2]
    with pytest.raises(ValueError, match="until must be at least 0, not -1"):
        next(crew.iterations(until=-1))


def test_iterations_go_on_with_what_was_cut_short(crew: Crew, monkeypatch: pytest.MonkeyPatch) -> None:
    """The vote was given. If the iteration were yielded again, its second vote would not count."""

    def away(deadline: float) -> None:
        raise coxless.StoreUnreachableError("away")

    iterations = crew.iterations()
    seen = [next(iterations).number for _ in range(2)]
    with monkeypatch.context() as patch:
        patch.setattr(crew._driver.connection, "reconnect", away)
        crew._driver.connection.broken = True
        with pytest.raises(coxless.StoreUnreachableError):
            next(iterations)
    seen.extend(iteration.number for iteration in crew.iterations(until=4))
    assert seen == [1, 2, 3, 4]


def test_each_key_is_handed_over_for_deletion_once(crew: Crew, monkeypatch: pytest.MonkeyPatch) -> None:
    """Later it may be in use again."""
    doomed: list[str] = []
    monkeypatch.setattr(crew._housekeeper, "delete", doomed.extend)
    for _ in range(6):
        crew.advance(False)
    assert keys.count(2) in doomed
    assert len(set(doomed)) == len(doomed)


def test_a_vote_that_contradicts_itself_is_refused_by_either_call(crew: Crew) -> None:
    crew.advance()
    for vote in (crew.vote, crew.advance):
        with pytest.raises(
            ValueError, match="ok=True with holds=False: a rank whose step worked holds the model state"
        ):
            vote(True, holds=False)
    assert crew.advance().number == 2


# --- questions


def test_what_is_asked_of_a_crew_is_answered_from_the_store(crew: Crew) -> None:
    assert (crew.get_global_iteration(), crew.get_active_ranks_for_coordination(), crew.trouble()) == (0, [0], None)
    first = crew.advance()
    crew._iteration = first._replace(participants=(first.me, OTHER, GONE))
    crew._driver.connection.set(keys.heartbeat(OTHER), "dead")
    assert crew.get_active_ranks_for_coordination() == [0, 2]
    assert crew.trouble() == "rank 1 is gone"
    crew._driver.connection.set(keys.REGISTER, str(crew._state.record._replace(iteration=9)))
    assert crew.get_global_iteration() == 9
    assert crew.trouble() == "the crew is at iteration 9"


def test_a_word_that_is_published_can_be_read_by_its_name(crew: Crew) -> None:
    assert crew.published("word") is None
    crew.publish("word", "x")
    deadline = time.monotonic() + 30
    while crew.published("word") is None:
        crew.advance()
        assert time.monotonic() < deadline
    assert crew.published("word") == "x"
    assert crew.published("another") is None


# --- errors that are final, and those that are not


def test_a_rank_whose_store_was_taken_over_is_told_at_every_call(crew: Crew) -> None:
    crew.advance()
    crew._housekeeper.other_run = "another"
    for _ in range(2):
        with pytest.raises(coxless.OtherRunError, match="to run 'another'"):
            crew.advance(False)
        crew._housekeeper.other_run = ""


def test_connecting_takes_no_longer_than_the_timeout_and_never_longer_than_ten_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = []

    def connect(address: str, *, timeout: timedelta) -> Any:
        limits.append(timeout.total_seconds())
        return dist.HashStore()

    monkeypatch.setattr("coxless.runtime.crew.joining.connect", connect)
    for timeout in (3, 30):
        join("somewhere:1", timeout=timedelta(seconds=timeout)).leave()
    assert limits == [3, 10]


# --- the end


def test_leaving_before_the_first_iteration_ends_the_heartbeats_and_says_so() -> None:
    store = dist.HashStore()
    quick = {"heartbeat_interval": timedelta(milliseconds=10), "timeout": timedelta(seconds=0.3)}
    crew = join(store, world_size=2, **quick)
    with pytest.raises(coxless.IterationTimeoutError):
        crew.advance()
    crew.leave()
    assert not crew._housekeeper._thread.is_alive()
    assert inside(store).get(keys.heartbeat(crew.member)) == b"left"
    with pytest.raises(coxless.CoxlessError, match="rank 0 has left the crew: join again to take part"):
        crew.advance()


@pytest.mark.parametrize(
    ("error", "patience"), [(None, 2.0), (ValueError, 2.0), (KeyboardInterrupt, 0.25), (SystemExit, 0.25)]
)
def test_ctrl_c_is_not_held_up_by_leaving(error: type[BaseException] | None, patience: float) -> None:
    crew, given = join(), []
    leave = crew._housekeeper.leave

    def noted(*, patience: float) -> None:
        given.append(patience)
        leave(patience=patience)

    crew._housekeeper.leave = noted  # type: ignore[method-assign]
    crew.__exit__(error, None, None)
    crew.leave()
    assert given == [patience], "once"


# --- what the others see


def test_time_in_which_a_rank_was_frozen_is_nobodys_silence() -> None:
    """The longest gap between two reads that counts is the longest wait at a barrier."""
    with join(heartbeat_timeout=timedelta(seconds=30), patience=timedelta(seconds=0.5)) as crew:
        detector, beat = crew._failure_detector, str(Beat(1, 1, 0.0))
        assert not detector.observe(OTHER, beat, 0.0)
        assert not detector.observe(OTHER, beat, 1000.0)
        assert detector.silence(OTHER) == 2.0


def test_a_supervisor_is_told_every_member_that_a_process_has_been(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "members"
    monkeypatch.setenv("COXLESS_MEMBER_FILE", str(file))
    with join() as crew:
        first = crew.advance().me
        crew._announce(second := first._replace(number=2))
    assert file.read_text() == f"{prefix_of(RUN)}{first}\n{prefix_of(RUN)}{second}\n"


def test_a_loop_that_hangs_after_an_advance_is_noticed_and_one_that_waits_for_others_does_not_hang() -> None:
    with join(stall_timeout=timedelta(hours=1)) as crew:
        began = time.monotonic()
        crew.advance()
        housekeeper, connection = crew._housekeeper, crew._driver.connection
        assert began <= housekeeper.alive_at <= time.monotonic()
        arrive, seen = connection.arrive, []

        def noted(key: str, size: int, patience: timedelta) -> object:
            seen.append(housekeeper.alive_at)
            return arrive(key, size, patience)

        connection.arrive = noted
        for number in (2, 3):
            began = time.monotonic()
            assert crew.advance().number == number
            assert began <= housekeeper.alive_at <= time.monotonic()
            assert housekeeper.iteration == number, "that is what the heartbeat says"
        assert seen == [math.inf] * 2


def test_the_first_of_those_who_were_there_cleans_up_after_those_who_have_gone(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = crew.advance()
    swept: list[Any] = []
    deleted: list[str] = []
    monkeypatch.setattr(crew._housekeeper, "sweep", lambda k, participants: swept.append((k, participants)))
    monkeypatch.setattr(crew._housekeeper, "delete", deleted.extend)

    def after(**changes: Any) -> tuple[list[Any], list[str]]:
        swept.clear()
        deleted.clear()
        participants = (before.me, OTHER)
        usual = {
            "number": 7,
            "epoch": "7-a",
            "participants": participants,
            "joined": (OTHER,),
            "left": (GONE,),
            "rejoined": False,
        }
        crew._begin_epoch(before._replace(**{**usual, **changes}), before, 0.0)
        return swept[:], deleted[:]

    assert after() == ([(6, (before.me, OTHER))], [keys.heartbeat(GONE)])
    assert after(joined=()) == after(), "nobody came, but somebody went"
    assert after(joined=(before.me,)) == ([], []), "another one was there"
    assert after(rejoined=True) == ([], []), "it does not know who has gone"
    assert after(joined=(), left=()) == ([], []), "nobody came or went"


def test_what_is_known_of_a_member_that_has_gone_is_forgotten(crew: Crew) -> None:
    before: Iteration = crew.advance()
    detector = crew._failure_detector
    for now in (0.0, 1.0):
        detector.observe(OTHER, None, now)
        detector.observe(GONE, None, now)
    crew._begin_epoch(before._replace(participants=(before.me, OTHER)), before, 0.0)
    assert (detector.silence(OTHER), detector.silence(GONE)) == (1.0, 0.0)
