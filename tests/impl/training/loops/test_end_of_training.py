"""A training that ends, or goes on: not for ever in vain, and not as a failure when all is done."""

import os
import threading
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

import coxless
from coxless.training import AttemptsFailedError, CollectiveError, DataParallel, Step, TrainingFinishedError
from coxless.training.driver.participants import Participants
from coxless_traces.testkit import RunCrew, kill_at
from tests.impl.training.joining import COMES_AT, TOTAL, Trained, learn, same, train, with_a_joiner
from tests.impl.training.ranks import OVERHEAD, Crew, Harbour, Killed, break_connection, build, on_ranks, together

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.mark.slow
def test_an_evaluation_that_takes_longer_than_the_others_wait_is_not_repeated_for_ever(store: Any) -> None:
    """One rank evaluates at position 2, until the others have given up on it; and again with each attempt."""
    harbour = Harbour(store, 2)
    gave_up = [threading.Event() for _ in range(100)]  # by iteration: on a busy machine an earlier one fails, too

    def note(name: str, iteration: Any, crew: Crew) -> None:
        if name == "failed" and crew.member.rank == 1:
            gave_up[iteration.number].set()

    evaluations: list[int] = []

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank == 0 and step.position == 2:
            evaluations.append(step.position)
            assert gave_up[step.iteration.number].wait(30)
        learn(trainer, step, rank)

    options: dict[str, Any] = {"timeout": timedelta(seconds=1), "max_attempts": 3}
    first, second = together([partial(train, harbour, rank, build, body, at=note, **options) for rank in (0, 1)])
    assert len(evaluations) == 3
    for error in (first, second):
        assert type(error) is AttemptsFailedError
        assert "position 2: 3 attempts in" in str(error)
        assert "failed with the same participants, ranks 0, 1; the last one: " in str(error)
        assert ". the loop body of rank 0 took " in str(error)
        assert "s at position 2, and the others wait 1 s: give DataParallel a longer timeout" in str(error)


@pytest.mark.slow
def test_attempts_that_fail_while_ranks_come_and_go_are_not_counted(store: Any) -> None:
    harbour = Harbour(store, 4)

    def die(name: str, iteration: Any, crew: Crew) -> None:
        # One after the other, each with an attempt of its own.
        if name == "bucket" and crew.member.rank == iteration.number - 1 > 0:
            raise Killed

    ranks = together([partial(train, harbour, rank, build, at=die, max_attempts=1) for rank in range(4)])
    assert [type(rank) for rank in ranks] == [Trained, Killed, Killed, Killed]
    assert ranks[0].trainer.position == TOTAL


def test_another_try_after_the_error_has_as_many_attempts_again(store: Any) -> None:
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), max_attempts=2)

    def run(*, broken: bool) -> None:
        for step in trainer.steps(3):
            learn(trainer, step, 0)
            if broken:
                break_connection(trainer)

    with pytest.raises(AttemptsFailedError, match="position 0: 2 attempts in"):
        run(broken=True)
    run(broken=False)
    assert trainer.position == 3


@pytest.mark.parametrize("wrong", ["max_attempts", "compare_every"])
def test_numbers_that_make_no_sense_are_refused(store: Any, wrong: str) -> None:
    crew = Crew(Harbour(store, 1), 0)
    with pytest.raises(ValueError, match=f"{wrong} is 0: it must be at least 1"):
        DataParallel(crew, *build(0), **{wrong: 0})  # type: ignore[arg-type]  # one of two options


def test_a_misspelt_on_error_is_refused(store):
    with pytest.raises(ValueError, match="""on_error is 'Leave': give "retry" or "leave\""""):
        DataParallel(Crew(Harbour(store, 1), 0), *build(0), on_error="Leave")


# --- schedulers and trainers


def test_reduce_lr_on_plateau_goes_by_the_mean_of_what_the_ranks_give(store: Any) -> None:
    """It failed at the first step with a TypeError."""

    def rank(number: int, crew: Crew) -> list[float]:
        model, _ = build(number)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        plateau = ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        trainer = DataParallel(crew, model, optimizer, plateau)
        rates = []
        for step in trainer.steps(6):
            learn(trainer, step, number)
            if step.position % 2:  # rank 0 would see no plateau, and rank 1 nothing else
                step.metric = [-float(step.position), 3.0 * step.position][number]
            rates.append(optimizer.param_groups[0]["lr"])
        return [*rates, optimizer.param_groups[0]["lr"]]

    first, second = on_ranks(store, rank)
    # The means at positions 1, 3, 5 grow: the second and the third halve the rate.
    assert first == second == [1.0, 1.0, 1.0, 1.0, 0.5, 0.5, 0.25]


def test_the_mean_of_the_metric_is_by_the_number_of_samples(store: Any) -> None:
    def rank(number: int, crew: Crew) -> float:
        model, _ = build(number)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        plateau = ReduceLROnPlateau(optimizer)
        for step in DataParallel(crew, model, optimizer, plateau).steps(1):
            model(torch.ones(1, 6)).sum().backward()
            step.weight, step.metric = [(1, 0.0), (3, 4.0), (9, None)][number]
        return float(plateau.best)

    assert on_ranks(store, rank, 3) == [3.0] * 3


def test_two_trainers_on_one_crew_are_refused_when_the_second_is_made(store: Any) -> None:
    """They failed at the second iteration."""
    crew = Crew(Harbour(store, 1), 0)
    first = DataParallel(crew, *build(0))
    with pytest.raises(
        RuntimeError, match=r"this crew trains with another DataParallel already.*a list of models and of optimizers"
    ):
        DataParallel(crew, *build(0))
    assert first.position == 0
    del first
    DataParallel(crew, *build(0))


def test_a_second_trainer_is_refused_after_the_first_has_trained_too(store: Any) -> None:
    """The crew's record says that its updates are there, and the second one has none of them."""
    crew = Crew(Harbour(store, 1), 0)
    model, optimizer = build(0)
    first = DataParallel(crew, model, optimizer)
    for _ in first.steps(2):
        model(torch.ones(1, 6)).sum().backward()
    del first
    with pytest.raises(RuntimeError, match=r"to train on, call steps\(\) of the first one again"):
        DataParallel(crew, model, optimizer)


def test_a_trainer_that_could_not_be_made_is_not_in_the_way(store: Any) -> None:
    crew = Crew(Harbour(store, 1), 0)
    model = nn.Linear(2, 2)
    bad = torch.optim.SGD(model.parameters(), lr=0.1)
    bad.param_groups[0]["odd"] = {1, 2}
    with pytest.raises(TypeError, match="a set cannot be sent"):
        DataParallel(crew, model, bad)
    DataParallel(crew, *build(0))


# --- coming too late


def late(min_ranks: int, done: Path) -> tuple[int, float]:
    """Returns the position and how far the bias has moved.

    The second process of rank 1 comes when the others have left the crew.
    """
    rank, again = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    os.environ["COXLESS_REJOIN_TIMEOUT"] = "1"
    while rank == 1 and again and not done.exists():
        time.sleep(0.02)
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    initial = model.bias.item()
    timing: dict[str, Any] = {"heartbeat_interval": timedelta(seconds=0.2), "heartbeat_timeout": timedelta(seconds=2)}
    with coxless.join_from_env(min_ranks=min_ranks, **timing) as crew:
        trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in trainer.steps(6):
            model(torch.ones(1, 2)).sum().backward()
    if rank == 0:
        done.touch()
    return trainer.position, model.bias.item() - initial


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("min_ranks", [1, 2])
def test_a_rank_that_comes_back_as_the_others_finish_ends_well(crew: RunCrew, tmp_path: Path, min_ranks: int) -> None:
    """It runs its code after the loop on the final state, which the others have left in the launcher's folder."""
    results = crew(1 + min_ranks, partial(late, min_ranks, tmp_path / "done"), kill_at("bucket@3", rank=1)).results
    assert results == ((6, pytest.approx(-0.6)),) * (1 + min_ranks)


def test_what_ends_a_late_rank_is_an_error_of_coxless_and_exit_code_0() -> None:
    error = TrainingFinishedError("the others have made all 6 updates and are gone")
    assert isinstance(error, SystemExit)
    assert isinstance(error, Exception)
    assert error.code == 0
    assert str(error) == "the others have made all 6 updates and are gone"


def test_a_rank_that_comes_after_the_last_update_gets_the_state_before_the_others_leave(store: Any) -> None:
    first, second, third = with_a_joiner(store, build, total=COMES_AT)
    assert isinstance(third, Trained)
    assert [rank.trainer.position for rank in (first, second, third)] == [COMES_AT] * 3
    assert third.positions == [], "it made no update itself"
    assert first.failed == second.failed == []
    assert same(first, second, third)


def test_when_the_last_comparison_fails_on_one_rank_all_make_it_again_and_end_together(
    store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other has compared its weights with ours by then."""
    compare, cuts = Participants.lacking, [CollectiveError("connection reset")]

    def cut_off(participants: Participants, iteration: Any, plan: Any) -> list[int]:
        lacking = compare(participants, iteration, plan)
        if iteration.index == 0 and plan.source.position == TOTAL and cuts:
            raise cuts.pop()
        return lacking

    monkeypatch.setattr(Participants, "lacking", cut_off)
    harbour = Harbour(store, 2)
    ranks = together([partial(train, harbour, rank, build) for rank in range(2)])
    assert [rank.positions for rank in ranks] == [list(range(1, TOTAL + 1))] * 2
    assert ranks[0].failed == ["connection reset"]
    assert harbour.number == OVERHEAD + TOTAL + 1
    assert len(harbour.members) == 2


@pytest.mark.slow
def test_a_rank_that_was_asked_for_fewer_updates_ends_and_the_others_go_on(store: Any, caplog) -> None:
    harbour = Harbour(store, 3)
    ranks = together([partial(train, harbour, rank, build, total=4 if rank == 1 else TOTAL) for rank in range(3)])
    assert [rank.trainer.position for rank in ranks] == [TOTAL, 4, TOTAL]
    assert ranks[0].positions == ranks[2].positions == list(range(1, TOTAL + 1))
    assert any("1" in told and "made all updates that were asked for" in told for told in caplog.messages)
    assert same(ranks[0], ranks[2])
