"""Buffers, modes, token weights and random draws give what plain torch gives, also through a death."""

import copy
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn

import coxless
from coxless.errors import LoopRuleError
from coxless.training import DataParallel, DivergedError, shard
from coxless_traces.testkit import kill_at
from tests.impl.training.loops.returning import assert_close, dies, job, loop
from tests.impl.training.ranks import (
    TIMEOUT,
    Crew,
    Harbour,
    X,
    Y,
    break_connection,
    build,
    build_with_sgd,
    digest,
    loss_of,
    rows_at,
)

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL = 6


def counting():
    model, optimizer = build(0)
    model.register_buffer("loads", torch.zeros(4))
    model.register_buffer("preference", torch.zeros(4))
    return model, optimizer


@pytest.mark.parametrize("place", ["forward", "averaged", "summed"])
def test_the_body_sums_its_own_buffers_and_all_end_with_the_same(store, place):
    def script(crew):
        model, optimizer = counting()
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            die = partial(lambda step, here: dies(crew, 0, when=(step.position, here) == (3, place)), step)
            rows = step.shard(rows_at(step.position))
            model.loads += torch.bincount(rows % 4, minlength=4)
            die("forward")
            loss_of(model, rows).backward()
            step.average()
            die("averaged")
            trainer.once(list)  # it lends each rank the first one's buffers
            if (loads := trainer.all_reduce(model.loads)) is not None:
                model.preference += loads * step.position
                model.loads.fill_(step.index)
                model.loads -= step.index if step.position < TOTAL - 1 else 0
            die("summed")
        return model.preference, model.loads

    expected = sum(torch.bincount(rows_at(position) % 4, minlength=4) * position for position in range(TOTAL))
    assert_close(job(store, 3, script), (expected.float(), torch.zeros(4)))


def normalized():
    model, _ = build(0)
    model.insert(0, nn.BatchNorm1d(6))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def test_an_evaluation_after_the_average_has_the_statistics_of_the_lowest_rank(store):
    def script(crew):
        trainer, scores = DataParallel(crew, *normalized(), timeout=TIMEOUT), []
        for step in trainer.steps(3):
            loss_of(trainer.model, step.shard(rows_at(step.position))).backward()
            step.average()
            scores.append(trainer.evaluate(lambda x: trainer.model[0](x).square().sum(), X, batch_size=10))
            norms.append(copy.deepcopy(trainer.model[0])) if step.index == 0 else None
        return scores, trainer.model[0].running_mean

    norms = []
    results = job(store, 2, script, returns=False)
    reference = nn.BatchNorm1d(6)
    for position in range(3):
        reference(X[shard(rows_at(position), 0, 2)])
    assert_close(results, ([norm.eval()(X).square().sum().item() for norm in norms], reference.running_mean))


@pytest.mark.parametrize("place", ["top", "averaged"])
def test_the_first_rank_saves_the_lowest_ranks_statistics_whoever_it_is(store, place):
    def script(crew):
        model, optimizer = normalized()
        model.register_buffer("passes", torch.zeros(()))
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            dies(crew, 0, when=(step.position, place) == (1, "top"))
            loss_of(model, step.shard(rows_at(step.position))).backward()
            model.passes += 1 + step.index
            step.average()
            dies(crew, 0, when=(step.position, place) == (1, "averaged"))
            model.passes.fill_(trainer.sum(model.passes.item()) % 7)
            if step.first:
                saved[step.position] = (
                    model[0].state_dict()["running_mean"].clone(),
                    model.state_dict()["passes"].item(),
                )
            if step.position == 3:
                break
        assert not any(each._state_dict_hooks for each in model.modules())
        return model[0].running_mean

    saved, expected, reference, passes = {}, {}, nn.BatchNorm1d(6), 0.0
    for position in range(4):
        reference(X[shard(rows_at(position), 0, 2)])
        expected[position] = reference.running_mean.clone(), (passes := (2 * passes + 3) % 7)
    assert_close(job(store, 2, script), reference.running_mean)
    assert_close([saved], expected)


def test_a_buffer_that_grows_after_the_average_is_broadcast(store):
    def script(crew):
        model, optimizer = counting()
        for step in DataParallel(crew, model, optimizer, timeout=TIMEOUT).steps(4):
            loss_of(model, step.shard(rows_at(step.position))).backward()
            step.average()
            model.loads = torch.full((4 + step.position // 2,), 7.0 + step.index + step.position)
        return model.loads

    assert_close(job(store, 2, script, returns=False), torch.full((5,), 10.0))


@pytest.mark.parametrize("writer", [0, 1])
def test_a_buffer_that_one_rank_changes_again_after_the_average_ends_as_on_the_lowest(store, writer):
    def script(crew):
        (model, optimizer), seen = counting(), []
        for step in DataParallel(crew, model, optimizer, timeout=TIMEOUT).steps(5):
            seen.append((model.loads[0].item(), model.preference[0].item()))
            loss_of(model, step.shard(rows_at(step.position))).backward()
            model.loads += 1 + step.index
            model.preference += 1 + step.index
            step.average()
            if step.index == writer and step.position == 2:
                model.loads += 10
        return seen

    expected = [(position + 10.0 * (writer == 0 and position > 2), float(position)) for position in range(5)]
    assert job(store, 2, script, returns=False) == [expected] * 2


def test_a_buffer_may_have_another_shape_only_at_the_average(store):
    def script(crew):
        model, optimizer = counting()
        model.loads = torch.zeros(1)
        for step in DataParallel(crew, model, optimizer, timeout=TIMEOUT).steps(3):
            loss_of(model, step.shard(rows_at(step.position))).backward()
            model.loads = model.loads.repeat(3) + 1 + step.index
            step.average()
            model.loads = model.loads.sum(0, keepdim=True)
        return model.loads.tolist()

    assert job(store, 2, script, returns=False) == [[39.0]] * 2


def test_a_rate_that_a_returned_rank_sets_otherwise_after_the_average_is_refused_with_the_buffers(store):
    def script(crew):
        model, optimizer = normalized()
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        trainer.local("count")
        for count, step in enumerate(trainer.steps(4)):
            loss_of(model, step.shard(rows_at(step.position))).backward()
            step.average()
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + step.position + (crew.member.number > 1 and count == 1))
            dies(crew, 1, when=step.position == 1)
        return digest(model)

    with pytest.raises(LoopRuleError, match="'lr' of parameter group 0 differs"):
        job(store, 2, script)


def test_a_frozen_norm_stays_in_eval_mode_on_a_rank_that_comes_back(store):
    def script(crew):
        model, optimizer = normalized()
        for step in DataParallel(crew, model, optimizer, timeout=TIMEOUT).steps(TOTAL):
            if step.position == 2:
                model[0].eval()
            dies(crew, 0, when=step.position == 3)
            loss_of(model, step.shard(rows_at(step.position))).backward()
        return model[0].num_batches_tracked.item(), [each.training for each in model]

    assert job(store, 2, script) == [(2, [False, True, True, True])] * 2


def test_modes_are_rolled_back_saved_as_before_the_step_and_optional_in_a_state(store):
    model, optimizer = normalized()
    model[1].eval()
    trainer, seen = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer), []
    trainer.local("seen")
    for step in trainer.steps(1):
        seen.append([each.training for each in model[:2]])
        model[0].eval(), model[1].train()
        saved = copy.deepcopy(trainer.state_dict())
        loss_of(model, rows_at(step.position)).backward()
        if len(seen) == 1:
            break_connection(trainer)
    for state in ({key: each for key, each in saved.items() if key != "modes"}, saved):
        trainer.load_state_dict(state)
        seen.append([each.training for each in model[:2]])
    assert seen == [[True, False], [True, False], [False, True], [True, False]]


def test_a_resume_takes_the_modes_of_the_checkpoint_unless_the_set_up_was_edited(store, tmp_path, caplog):
    def run(total, is_edited):
        model, optimizer = normalized()
        model[1].train(not is_edited)
        trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, checkpoint=tmp_path)
        for step in trainer.steps(total):
            model[0].eval() if step.position == 0 else None
            loss_of(model, rows_at(step.position)).backward()
        trainer._driver.close(None)
        return [each.training for each in model[:3]]

    assert [run(2, False), run(4, False)] == [[False, True, True]] * 2 and "eval()" not in caplog.text
    assert run(6, True) == [False, False, True] and "has changed train() or eval() of 1 since" in caplog.text


MASK = torch.rand(Y.shape, generator=torch.Generator().manual_seed(2)) < 0.4


def masked_loss(model, rows):
    return (model(X[rows]) - Y[rows])[MASK[rows]].square().mean()


@pytest.mark.parametrize("most", [1, 4])
def test_micro_batches_with_a_weight_give_the_mean_over_all_tokens_through_a_death(store, most):
    def script(crew):
        model, optimizer = build_with_sgd(0)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            dies(crew, 1, when=step.position == 2)
            for rows in step.micro_batches(step.shard(rows_at(step.position)), most, weight=lambda at: MASK[at].sum()):
                (loss := masked_loss(model, rows)).backward()
                step.report(loss=loss)
        return model.state_dict(), trainer.reported.mean("loss")

    model, optimizer = build_with_sgd(0)
    for position in range(TOTAL):
        optimizer.zero_grad()
        (loss := masked_loss(model, rows_at(position))).backward()
        optimizer.step()
    assert not MASK.any(1).all(), "a piece without tokens is part of the claim"
    assert_close(job(store, 3, script, returns=False), (model.state_dict(), loss.item()))


@pytest.mark.parametrize("weight", [None, 0, 12, 17])
def test_micro_batches_by_rows_under_another_weight_are_refused_before_any_death(store, weight):
    def body(step):
        for rows in step.micro_batches(rows_at(step.position), 100):
            loss_of(trainer.model, rows).backward()
        step.weight = step.weight if weight is None else weight

    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    with pytest.raises(LoopRuleError, match="weights its pieces by their rows") if weight == 17 else nullcontext():
        loop(trainer, 2, body)
    assert trainer.position == (0 if weight == 17 else 2)


@pytest.mark.parametrize("weight", [3, lambda _: -1, lambda _: float("nan"), lambda _: None, lambda rows: rows])
def test_a_weight_of_a_micro_batch_that_is_none_is_refused(store, weight):
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    with pytest.raises((TypeError, ValueError), match=r"weight (of a micro-batch )?is "):
        loop(trainer, 1, lambda step: step.micro_batches(rows_at(0), 4, weight=weight))


class Langevin(torch.optim.SGD):
    def step(self):
        self.param_groups[0]["params"][0].data.add_(torch.randn(1))


def drawing(seeds_by_rank):
    weight = nn.Parameter(torch.zeros(2))
    with coxless.join_from_env() as crew:
        torch.manual_seed(7 + crew.rank * seeds_by_rank)
        trainer = DataParallel(crew, nn.ParameterList([weight]), Langevin([weight]), compare_every=1)
        noise = trainer.keep(total=torch.zeros(()))
        for step in trainer.steps(TOTAL):
            (weight * torch.rand(1 + step.index + step.size).sum()).sum().backward()
            step.average()
            noise.total += 0 if seeds_by_rank else torch.rand(())
        return weight.tolist(), noise.total.item()


@pytest.mark.processes
@pytest.mark.parametrize("seeds_by_rank", [True, False])
def test_an_optimizer_draws_alike_on_all_ranks_and_as_without_a_death(crew, seeds_by_rank):
    (alone,) = crew(1, partial(drawing, seeds_by_rank)).results
    ended = crew(3, partial(drawing, seeds_by_rank), kill_at("arrive@4", rank=0))
    assert set(map(repr, ended.results)) == {repr(alone)} and alone[0][0] != 0


def test_the_draws_after_the_average_do_not_depend_on_those_before(store):
    def after(draws):
        trainer = DataParallel(Crew(Harbour(store.clone(), 1), 0), *build(0))
        for step in trainer.steps(1):
            torch.rand(draws)
            step.average()
            return torch.rand(()).item()

    assert after(1) == after(2)


@pytest.mark.parametrize("name", ["0.running_mean", "3.bias"])
@pytest.mark.parametrize("every", [1, 100], ids=["in a step", "at the end"])
def test_a_divergence_is_told_with_its_first_tensor(store, name, every):
    def script(crew):
        model, optimizer = normalized()

        def spoil(event, *_):
            if event == "applied" and crew.member.rank == 2 and trainer.position == 2 + (every > 1):
                model.state_dict()[name].add_(1)

        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, compare_every=every, observer=spoil)
        with pytest.raises(DivergedError) as error:
            loop(trainer, 3, lambda step: loss_of(model, step.shard(rows_at(step.position))).backward())
        return str(error.value)

    (told,) = set(job(store, 3, script, returns=False))
    assert f"The first tensor that differs is {name!r}. Likely causes: " in told
