"""The silent limits of `DataParallel` in the manual. Each test shows the wrong result beside that of the way out.

The limits of SIGTERM and of the last checkpoint are in restart/test_silent_limits.py.
"""

import copy
from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn

from coxless.training import DataParallel, generator, shard
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import (
    TIMEOUT,
    Crew,
    Harbour,
    Killed,
    X,
    Y,
    break_connection,
    build_with_sgd,
    leave,
    loss_of,
    rows_at,
)

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL = 4


def trainer_of(crew):
    return DataParallel(crew, *build_with_sgd(0), timeout=TIMEOUT)


def learn(trainer, step):
    loss_of(trainer.model, step.shard(rows_at(step.position))).backward()


def steps_with_a_repeat(trainer, repeated):
    """The steps of a single rank, whose first attempt at the position `repeated` fails after its body."""
    for attempt, step in enumerate(trainer.steps(TOTAL)):
        yield step
        if attempt == repeated:
            break_connection(trainer)


def test_a_plain_variable_is_reset_by_a_restart_and_counts_a_repeated_step_twice_but_a_kept_one_is_exact(store):
    def script(crew):
        trainer = trainer_of(crew)
        plain, kept = 0, trainer.keep(count=0)
        for step in trainer.steps(TOTAL):
            plain += 1
            kept.count += 1
            dies(crew, 1, when=step.position == 3)
            learn(trainer, step)
        return {"plain": plain, "kept": kept.count}

    survivor, restarted = job(store, 2, script)
    assert survivor == {"plain": TOTAL + 1, "kept": TOTAL}
    assert restarted == {"plain": 1, "kept": TOTAL}


@pytest.mark.parametrize(("reads_anew", "expected"), [(False, [0, 1]), (True, [0, 1, 2, 3])])
def test_a_list_that_is_assigned_to_a_kept_value_later_comes_back_as_a_copy(store, reads_anew, expected):
    trainer = trainer_of(Crew(Harbour(store, 1), 0))
    kept = trainer.keep(history=None)
    kept.history = history = []
    for step in steps_with_a_repeat(trainer, repeated=2):
        (kept.history if reads_anew else history).append(step.position)
        learn(trainer, step)
    assert kept.history == expected


def test_a_repeated_step_draws_anew_from_a_generator_of_the_script_and_alike_from_one_of_the_position(store):
    trainer = trainer_of(Crew(Harbour(store, 1), 0))
    own, own_draws, draws_by_position = torch.Generator().manual_seed(7), {}, {}
    for step in steps_with_a_repeat(trainer, repeated=1):
        own_draws[step.position] = torch.rand((), generator=own).item()
        draws_by_position[step.position] = torch.rand((), generator=generator(7, step.position)).item()
        learn(trainer, step)

    fresh = torch.Generator().manual_seed(7)
    first, _, *later = (torch.rand((), generator=fresh).item() for _ in range(TOTAL + 1))
    assert list(own_draws.values()) == [first, *later]
    assert draws_by_position == {at: torch.rand((), generator=generator(7, at)).item() for at in range(TOTAL)}


@pytest.mark.parametrize(("uses_once", "writers"), [(False, []), (True, [1])], ids=["step.first", "once"])
def test_a_write_that_the_first_rank_misses_at_a_break_is_made_by_another_only_with_once(store, uses_once, writers):
    def script(crew):
        def write():
            dies(crew, 0)
            written_by.append(crew.member.rank)

        trainer = trainer_of(crew)
        for step in trainer.steps(TOTAL):
            if step.position == 2:
                if step.first and not uses_once:
                    write()
                break
            learn(trainer, step)
        if uses_once:
            trainer.once(write)
        leave(trainer)
        return trainer.position

    written_by = []
    assert job(store, 2, script) == [2, 2]
    assert written_by == writers


@pytest.mark.parametrize(("on_all", "ends"), [(False, [TOTAL, 2]), (True, [2, 2])], ids=["own flag", "reported"])
def test_a_flag_of_one_rank_stops_the_others_only_if_it_is_reported(store, on_all, ends):
    def script(crew):
        trainer, is_late = trainer_of(crew), False
        for step in trainer.steps(TOTAL):
            if trainer.reported.any("late") if on_all else is_late:
                break
            is_late = crew.member.rank == 1 and step.position >= 1
            learn(trainer, step)
            step.report(late=is_late)
        leave(trainer)
        return trainer.position

    assert job(store, 2, script, returns=False) == ends


@pytest.mark.parametrize(("place", "changes"), [("at the break", 0), ("between the loops", 0), ("in the next loop", 1)])
def test_a_restarted_ranks_change_after_a_break_is_lost_with_the_older_rank_unless_the_next_loop_makes_it(
    store, place, changes
):
    """Rank 1 is restarted, and breaks at position 2. Rank 0 has an error there, takes it back, and dies for good."""

    def two_loops(crew):
        def change(here):
            if here == place and not kept.is_changed:
                kept.is_changed = True
                model.frozen.detach().add_(1)

        (model, optimizer), errors = build_with_sgd(0), [InterruptedError]
        model.frozen = nn.Parameter(torch.zeros(()), requires_grad=False)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        kept = trainer.keep(is_changed=False)
        for step in trainer.steps(TOTAL):
            dies(crew, 1, when=step.position == 1)
            with step:
                if (crew.member.rank, step.position) == (0, 2):
                    raise errors.pop() if errors else Killed
                if step.position == 2:
                    change("at the break")
                    break
                learn(trainer, step)
        change("between the loops")
        for step in trainer.steps(TOTAL + 1):
            change("in the next loop")
            learn(trainer, step)
        return trainer.position, model.frozen.item()

    def script(crew):
        with suppress(Killed) if crew.member.rank == 0 else nullcontext():  # so only rank 1 is restarted
            return two_loops(crew)

    assert job(store, 2, script) == [None, (TOTAL + 1, changes)]


def test_an_evaluation_of_the_body_has_its_ranks_own_statistics_and_evaluate_has_those_of_the_lowest(store):
    def score(norm, batch):
        return norm(batch).square().sum().item()

    def script(crew):
        norm = nn.BatchNorm1d(6)
        trainer = DataParallel(crew, norm, torch.optim.SGD(norm.parameters(), lr=0.1), timeout=TIMEOUT)
        for step in trainer.steps(1):
            norm(X[step.shard(rows_at(0))]).sum().backward()
            step.average()
            by_itself = score(copy.deepcopy(norm).eval(), X)
            shared = trainer.evaluate(lambda batch: score(norm, batch), X, batch_size=10)
        return by_itself, shared

    def after_the_share_of(index):
        norm = nn.BatchNorm1d(6)
        norm(X[shard(rows_at(0), index, 2)])
        return score(norm.eval(), X)

    lowest, other = after_the_share_of(0), after_the_share_of(1)
    assert other != pytest.approx(lowest, rel=1e-3)
    torch.testing.assert_close(
        job(store, 2, script, returns=False), [(lowest, lowest), (other, lowest)], rtol=1e-5, atol=0
    )


def test_a_buffer_keeps_only_the_lowest_ranks_counts_unless_it_is_summed_in_the_same_step(store):
    def script(crew):
        model, optimizer = build_with_sgd(0)
        for name in ("counted", "summed"):
            model.register_buffer(name, torch.zeros(()))
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            rows = step.shard(rows_at(step.position))
            model.counted += rows.sum()
            loss_of(model, rows).backward()
            step.average()
            model.summed += trainer.all_reduce(rows.sum())
        return model.counted.item(), model.summed.item()

    batches = [rows_at(position) for position in range(TOTAL)]
    of_the_lowest, of_all = sum(shard(rows, 0, 2).sum().item() for rows in batches), sum(batches).sum().item()
    assert job(store, 2, script, returns=False) == [(of_the_lowest, of_all)] * 2


def toggle_the_bias(model, optimizer, position):
    if position == 1:
        model[0].bias.requires_grad_(not model[0].bias.requires_grad)


def freeze_the_bias(model, optimizer, position):
    model[0].bias.requires_grad_(position < 1)


def move_a_parameter_to_a_new_group(model, optimizer, position):
    if position == 1:
        optimizer.add_param_group({"params": [optimizer.param_groups[0]["params"].pop()], "lr": 0.01})


def make_sure_of_two_groups(model, optimizer, position):
    if len(optimizer.param_groups) < 2:
        move_a_parameter_to_a_new_group(model, optimizer, position)


def halve_the_momentum(model, optimizer, position):
    if position == 1:
        optimizer.state[model[0].bias]["momentum_buffer"].mul_(0.5)


def clear_the_momentum(model, optimizer, position):
    if position == 1:
        optimizer.state[model[0].bias]["momentum_buffer"].zero_()


@pytest.mark.parametrize(
    ("change", "times"),
    [
        (toggle_the_bias, 2),
        (freeze_the_bias, 1),
        (move_a_parameter_to_a_new_group, 2),
        (make_sure_of_two_groups, 1),
        (halve_the_momentum, 2),
        (clear_the_momentum, 1),
    ],
)
def test_a_change_of_what_is_trained_is_made_twice_by_a_repeated_step_unless_it_is_safe_to_repeat(store, change, times):
    def build():
        model, _ = build_with_sgd(0)
        return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

    def plain_torch(times):
        model, optimizer = build()
        for position in range(TOTAL):
            optimizer.zero_grad()
            for _ in range(times if position == 1 else 1):
                change(model, optimizer, position)
            loss_of(model, rows_at(position)).backward()
            optimizer.step()
        return nn.utils.parameters_to_vector(model.parameters())

    model, optimizer = build()
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)
    for step in steps_with_a_repeat(trainer, repeated=1):
        change(model, optimizer, step.position)
        learn(trainer, step)

    weights = nn.utils.parameters_to_vector(model.parameters())
    torch.testing.assert_close(weights, plain_torch(times))
    assert torch.allclose(weights, plain_torch(1)) == (times == 1)


TOKENS = torch.rand(Y.shape, generator=torch.Generator().manual_seed(2)) < 0.6


def token_mean(model, rows):
    return (model(X[rows]) - Y[rows])[TOKENS[rows]].square().mean()


@pytest.mark.parametrize("sets_weight", [False, True], ids=["by samples", "step.weight"])
def test_the_ranks_of_a_mean_over_tokens_count_by_their_samples_unless_the_step_has_a_weight(store, sets_weight):
    def script(crew):
        trainer = trainer_of(crew)
        for step in trainer.steps(1):
            rows = step.shard(rows_at(0))
            if sets_weight:
                step.weight = int(TOKENS[rows].sum())
            token_mean(trainer.model, rows).backward()
        return trainer.model.state_dict()

    def plain_torch(batches):
        model, optimizer = build_with_sgd(0)
        (sum(token_mean(model, rows) for rows in batches) / len(batches)).backward()
        optimizer.step()
        return model.state_dict()

    over_all_tokens, over_ranks = plain_torch([rows_at(0)]), plain_torch([shard(rows_at(0), at, 3) for at in range(3)])
    assert not torch.allclose(over_all_tokens["2.bias"], over_ranks["2.bias"], atol=1e-3)
    assert_close(job(store, 3, script, returns=False), over_all_tokens if sets_weight else over_ranks)


@pytest.mark.parametrize(("is_registered", "updates"), [(False, TOTAL + 1), (True, TOTAL)])
def test_a_repeated_round_steps_an_inner_optimizer_twice_unless_it_is_registered(store, is_registered, updates):
    trainer = trainer_of(Crew(Harbour(store, 1), 0))
    local = copy.deepcopy(trainer.model)
    inner = torch.optim.Adam(local.parameters())
    if is_registered:
        trainer.register("inner", inner)
    for step in steps_with_a_repeat(trainer, repeated=1):
        local.load_state_dict(trainer.model.state_dict())
        inner.zero_grad()
        loss_of(local, rows_at(step.position)).backward()
        inner.step()
        for outer, trained in zip(trainer.model.parameters(), local.parameters(), strict=True):
            outer.grad = (outer - trained).detach()
    assert {state["step"].item() for state in inner.state.values()} == {updates}


def test_a_restarted_rank_runs_the_code_between_two_loops_again_but_not_a_function_of_once(store):
    def script(crew):
        trainer = trainer_of(crew)
        for step in trainer.steps(2):
            learn(trainer, step)
        if crew.member.rank == 0:
            plain.append(crew.member.number)
        trainer.once(by_once.append, crew.member.number)
        for step in trainer.steps(TOTAL):
            dies(crew, 0, when=step.position == 3)
            learn(trainer, step)
        return trainer.position

    plain, by_once = [], []
    assert job(store, 2, script) == [TOTAL] * 2
    assert (plain, by_once) == ([1, 2], [1])
