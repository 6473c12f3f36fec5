"""What people do in a training loop besides a forward and a backward pass."""

import gc
import weakref
from functools import partial
from itertools import pairwise
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR

from coxless.training import AttemptsFailedError, DataParallel, EpochGroup, shard
from coxless.training.group.bucket import Bucket
from tests.impl.training.joining import learn
from tests.impl.training.ranks import (
    SAMPLES,
    TIMEOUT,
    Crew,
    Harbour,
    break_connection,
    build_with_sgd,
    loss_of,
    on_ranks,
    plainly_trained,
    rows_at,
    same_as,
    seeding,
    with_groups,
)

pytestmark = pytest.mark.usefixtures("loopback")

TOTAL = 5


@pytest.mark.parametrize(
    "clip", [partial(nn.utils.clip_grad_norm_, max_norm=0.1), partial(nn.utils.clip_grad_value_, clip_value=0.01)]
)
def test_gradients_are_clipped_after_they_were_averaged(store: Any, clip: Any) -> None:
    reference, optimizer = build_with_sgd(0)
    for position in range(TOTAL):
        optimizer.zero_grad()
        loss_of(reference, rows_at(position)).backward()
        clip(reference.parameters())
        optimizer.step()

    def rank(number: int, crew: Crew) -> nn.Module:
        model, optimizer = build_with_sgd(number)
        for step in DataParallel(crew, model, optimizer, timeout=TIMEOUT, bucket_bytes=32).steps(TOTAL):
            loss_of(model, step.shard(rows_at(step.position))).backward()
            step.average()
            clip(model.parameters())
        return model

    same_as(reference, on_ranks(store, rank))


def test_gradients_are_summed_in_the_type_that_was_asked_for(store: Any) -> None:
    gradients = torch.randn(3, 1000, generator=torch.Generator().manual_seed(0))
    half, single = torch.bfloat16, torch.float32

    def means(group: EpochGroup) -> list[torch.Tensor]:
        found = []
        for own, sent in [(half, half), (half, single), (single, half)]:
            parameter = nn.Parameter(torch.zeros(1000, dtype=own))
            parameter.grad = gradients[group.index].to(own)
            bucket = Bucket([parameter], like=parameter, dtype=sent)
            bucket.look(1)
            bucket.start(group, 1 / 3)
            group.finish()
            bucket.take([True])
            found.append(parameter.grad)
        return found

    ranks = with_groups(store, 3, means)
    for found in zip(*ranks, strict=True):
        assert torch.equal(found[0], found[1])
        assert torch.equal(found[0], found[2])
    narrow, wide, sent_narrow = ranks[0]
    exact = gradients.to(half).double().mean(0).to(half)
    rounded = [int((mean != exact).sum()) for mean in (narrow, wide)]
    assert rounded[0] > 100 > 20 > rounded[1], "of 1000 numbers"
    torch.testing.assert_close(sent_narrow, gradients.mean(0), rtol=0.02, atol=0.02)


@pytest.mark.parametrize("sent", [torch.bfloat16, torch.float64])
def test_a_crew_trains_with_gradients_that_are_sent_in_another_type(store: Any, sent: torch.dtype) -> None:
    reference = plainly_trained(*build_with_sgd(0), map(rows_at, range(TOTAL)))

    def rank(number: int, crew: Crew) -> nn.Module:
        model, optimizer = build_with_sgd(number)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, bucket_bytes=32, reduce_dtype=sent)
        for step in trainer.steps(TOTAL):
            learn(trainer, step, number)
        return model

    first, second = on_ranks(store, rank)
    for mine, others, alone in zip(first.parameters(), second.parameters(), reference.parameters(), strict=True):
        assert torch.equal(mine, others)
        torch.testing.assert_close(mine, alone, rtol=0.02, atol=0.02)


def test_an_overflow_on_one_rank_skips_the_update_on_all_and_lowers_the_scale(store: Any) -> None:
    def rank(number: int, crew: Crew) -> tuple[nn.Module, list[float]]:
        model, optimizer = build_with_sgd(number)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        trainer = DataParallel(crew, model, optimizer, scaler=scaler, timeout=TIMEOUT)
        scales, weights = [], []
        for step in trainer.steps(TOTAL):
            scales.append(scaler.get_scale())
            weights.append(model[0].weight.detach().clone())
            loss = loss_of(model, step.shard(rows_at(step.position)))
            scaler.scale(loss * (torch.inf if (number, step.position) == (1, 2) else 1)).backward()
            step.average()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        assert [torch.equal(a, b) for a, b in pairwise(weights)] == [False, False, True, False]
        return model, scales

    (first, scales), (second, others) = on_ranks(store, rank)
    assert scales == others == [8.0, 8.0, 8.0, 4.0, 4.0]
    same_as(first, [first, second])


def test_a_rank_without_samples_unscales_and_clips_like_the_others(store):
    def rank(_, crew):
        model, optimizer = build_with_sgd(0)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        for step in DataParallel(crew, model, optimizer, scaler=scaler, timeout=TIMEOUT).steps(3):
            if len(rows := step.shard(rows_at(step.position)[: min(step.position, 1)])):
                scaler.scale(loss_of(model, rows)).backward()
            step.average()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        return model

    reference, optimizer = build_with_sgd(0)
    for position in (1, 2):
        optimizer.zero_grad()
        loss_of(reference, rows_at(position)[:1]).backward()
        nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
        optimizer.step()
    same_as(reference, on_ranks(store, rank))


def test_an_attempt_that_fails_after_unscaling_can_be_made_again(store: Any) -> None:
    scaler = torch.amp.GradScaler("cpu")
    model, optimizer = build_with_sgd(0)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, scaler=scaler)
    fails, seen = [2], []
    trainer.local("fails")
    for step in trainer.steps(TOTAL):
        seen.append(step.position)
        scaler.scale(loss_of(model, step.shard(rows_at(step.position)))).backward()
        step.average()
        scaler.unscale_(optimizer)
        if step.position in fails:
            fails.clear()
            break_connection(trainer)
            assert trainer.all_reduce(torch.ones(1)) is None
    assert (trainer.position, seen) == (TOTAL, [0, 1, 2, *range(2, TOTAL)])


def test_several_models_optimizers_and_schedulers_train_as_each_would_alone(store: Any) -> None:
    def parts() -> tuple[list[nn.Module], list[Any], list[StepLR]]:
        with seeding:
            torch.manual_seed(1)
            models = [nn.Linear(6, 4), nn.Linear(4, 2)]
        optimizers = [
            torch.optim.SGD(models[0].parameters(), lr=0.1),
            torch.optim.Adam(models[1].parameters(), lr=0.01),
        ]
        return models, optimizers, [StepLR(optimizer, 2, 0.5) for optimizer in optimizers]

    models, optimizers, schedulers = parts()
    reference = nn.Sequential(*models)
    for position in range(TOTAL):
        reference.zero_grad()
        loss_of(reference, rows_at(position)).backward()
        for each in (*optimizers, *schedulers):
            each.step()

    def rank(number: int, crew: Crew) -> nn.Module:
        models, optimizers, schedulers = parts()
        trainer = DataParallel(crew, models, optimizers, schedulers, timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            loss_of(nn.Sequential(*models), step.shard(rows_at(step.position))).backward()
        assert [each.last_epoch for each in schedulers] == [TOTAL, TOTAL]
        return nn.Sequential(*models)

    same_as(reference, on_ranks(store, rank))


def test_an_evaluation_over_parts_counts_every_sample_once(store: Any) -> None:
    def rank(number: int, crew: Crew) -> list[tuple[float, float, bool]]:
        trainer = DataParallel(crew, *build_with_sgd(number), timeout=TIMEOUT)
        counts = []
        for step in trainer.steps(TOTAL):
            learn(trainer, step, number)
            step.average()
            mine = shard(torch.arange(SAMPLES), step.index, step.size)
            counts.append(
                (trainer.sum(int(mine.sum())), trainer.mean(float(mine.double().mean()), len(mine)), step.first)
            )
        return counts

    results = on_ranks(store, rank, 3)
    whole = sum(range(SAMPLES))
    for number, counts in enumerate(results):
        assert [count for count, *_ in counts] == [whole] * TOTAL
        assert [mean for _, mean, _ in counts] == pytest.approx([whole / SAMPLES] * TOTAL)
        assert [first for *_, first in counts] == [number == 0] * TOTAL


def test_an_optimizer_with_a_zero_grad_of_its_own_gets_the_call(store: Any) -> None:
    calls = []

    class Own(torch.optim.SGD):  # type: ignore[misc]  # torch's types are not followed
        def zero_grad(self) -> None:
            calls.append(trainer.position)
            super().zero_grad()

    model = nn.Linear(1, 1)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, Own(model.parameters()))
    trainer.local("calls")
    for step in trainer.steps(2):
        assert calls[-1] == step.position
        model(torch.ones(1)).backward()


def test_a_number_is_not_exchanged_while_gradients_are_on_their_way(store: Any) -> None:
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0))
    steps = trainer.steps(1)
    next(steps)
    with pytest.raises(RuntimeError, match=r"call step.average\(\) first"):
        trainer.sum(1)


def test_an_error_in_the_loop_body_fails_the_attempt_on_all_ranks(store: Any) -> None:
    def rank(number: int, crew: Crew) -> tuple[nn.Module, list[int]]:
        trainer = DataParallel(crew, *build_with_sgd(number), timeout=TIMEOUT, bucket_bytes=32)
        positions, fails = [], [1, 3] if number else []
        trainer.local("fails")
        for step in trainer.steps(TOTAL):
            with step:
                positions.append(step.position)
                learn(trainer, step, number)
                if step.position in fails:
                    fails.remove(step.position)
                    raise MemoryError("out of memory")
        return trainer.model, positions

    (first, positions), (second, others) = on_ranks(store, rank)
    assert positions == others == [0, 1, 1, 2, 3, 3, 4]
    same_as(first, [first, second])


def test_an_attempt_after_an_error_has_the_memory_of_the_failed_one(
    store: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """What ran out of memory once ran out of it again: the error held all that its loop body had."""
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0))
    held: list[weakref.ref[torch.Tensor]] = []

    def forward() -> None:
        activations = torch.zeros(3)
        held.append(weakref.ref(activations))
        raise torch.OutOfMemoryError("CUDA out of memory")

    gc.disable()
    try:
        trainer.local("held")
        for step in trainer.steps(TOTAL):
            with step:
                if step.position == 2 and not held:
                    forward()
                assert not any(tensor() is not None for tensor in held)
                learn(trainer, step, 0)
    finally:
        gc.enable()
    assert trainer.position == TOTAL
    assert "in forward\n" in caplog.text, "where the error was"


@pytest.mark.parametrize("averages", [False, True])
def test_a_failed_process_group_is_freed_without_the_garbage_collector(store: Any, averages: bool) -> None:
    def rank(number: int, crew: Crew) -> list[bool]:
        trainer = DataParallel(crew, *build_with_sgd(number), timeout=TIMEOUT)
        failed: list[weakref.ref[EpochGroup]] = []
        trainer.local("failed")
        for step in trainer.steps(TOTAL):
            with step:
                if step.position == 2 and not failed:
                    failed.append(weakref.ref(trainer._driver.participants.group))
                    if number:
                        raise ValueError("once")
                learn(trainer, step, number)
                if averages:
                    step.average()
        return [group() is None for group in failed]

    gc.disable()
    try:
        assert on_ranks(store, rank) == [[True], [True]]
    finally:
        gc.enable()


def test_an_error_that_comes_every_time_ends_all_ranks_and_says_whose_it_was(store: Any) -> None:
    def rank(number: int, crew: Crew) -> None:
        trainer = DataParallel(crew, *build_with_sgd(number), timeout=TIMEOUT, max_attempts=3)
        for step in trainer.steps(TOTAL):
            with step:
                learn(trainer, step, number)
                if number and step.position == 2:
                    raise ValueError("sample 77 is no image")

    for error in on_ranks(store, rank):
        assert type(error) is AttemptsFailedError
        assert "position 2: 3 attempts in" in str(error)
        assert "on rank 1 at position 2: ValueError: sample 77 is no image" in str(error)


def test_a_loss_that_was_nan_is_told(store: Any, caplog: pytest.LogCaptureFixture) -> None:
    """Without `check_finite` no error is raised, and nothing else tells it."""
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0), compare_every=2, check_finite=False)
    for step in trainer.steps(3):
        loss = loss_of(trainer.model, step.shard(rows_at(step.position)))
        (loss * (torch.nan if step.position == 1 else 1)).backward()
    assert [told.partition(". ")[0] for told in caplog.messages if "NaN" in told] == [
        f"position {position}: parameter '0.weight' has values that are NaN, on all ranks" for position in (2, 3)
    ]


def test_a_rank_may_leave_with_its_error_instead(store: Any) -> None:
    def rank(number: int, crew: Crew) -> int:
        trainer = DataParallel(crew, *build_with_sgd(number), timeout=TIMEOUT, on_error="leave")
        try:
            for step in trainer.steps(TOTAL):
                with step:
                    learn(trainer, step, number)
                    if number and step.position == 2:
                        raise ValueError("sample 77 is no image")
        finally:
            if number:
                crew.harbour.kill(crew.member)
        return trainer.position

    first, second = on_ranks(store, rank)
    assert first == TOTAL
    assert type(second) is ValueError


def test_a_weight_that_comes_after_the_averaging_is_an_error(store: Any) -> None:
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0))

    steps = trainer.steps(1)
    step = next(steps)
    learn(trainer, step, 0)
    step.average()
    step.weight = 3
    with pytest.raises(RuntimeError, match=r"have to be set before step.average\(\)"):
        next(steps)
