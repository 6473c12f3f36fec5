"""A `break` has the effect that it has without faults, or the job ends with an error that names its line."""

import inspect
from contextlib import nullcontext, suppress
from itertools import islice

import pytest
import torch
from torch import nn

from coxless.errors import LoopRuleError, StateLostError, UnfinishedJobError
from coxless.training import DataParallel
from tests.impl.training.job.test_refusal import AT, TOTAL, after, launch, learn, saved
from tests.impl.training.loops.returning import dies, job
from tests.impl.training.ranks import TIMEOUT, Killed, build_with_sgd, leave, on_ranks, same_as

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("loopback")]


def line_after():
    return f"{__file__}:{inspect.currentframe().f_back.f_lineno + 1}"


def trainer_of(crew, **options):
    return DataParallel(crew, *build_with_sgd(0), timeout=TIMEOUT, **options)


@pytest.mark.parametrize(
    ("alone", "place", "then"),
    [(0, "top", "once"), (1, "top", "end"), (1, "after the average", "loop"), (0, "after the average", "end")],
)
def test_a_rank_that_breaks_alone_ends_the_job_with_the_line_and_the_state_is_saved(
    store, tmp_path, alone, place, then
):
    def script(trainer, rank):
        for step in trainer.steps(TOTAL):
            if (rank, step.position, place) == (alone, AT, "top"):
                lines.append(line_after())
                break
            with_line = line_after()
            with step:
                learn(trainer, step)
                step.average()
                if (rank, step.position) == (alone, AT):
                    lines.append(with_line)
                    break
        if then == "once":
            trainer.once(pytest.fail, "the model is saved")
        for step in trainer.steps(TOTAL + 1) if then == "loop" else ():
            learn(trainer, step)

    lines = []
    errors, trainers = launch(store, tmp_path, script)
    told = f"{lines[0]}: rank {alone} has left the loop at position {AT}"
    assert [(type(each), str(each)[: len(told)]) for each in errors] == [(LoopRuleError, told)] * 2
    assert saved(tmp_path) == [AT]
    same_as(after(AT), [each.model for each in trainers])


def test_a_rank_that_leaves_the_crew_before_its_break_does_not_stop_the_others(store, tmp_path):
    def script(trainer, rank):
        for step in trainer.steps(TOTAL):
            if (rank, step.position) == (0, AT):
                trainer.crew.leave()
                break
            learn(trainer, step)

    errors, trainers = launch(store, tmp_path, script)
    assert errors == [None, None]
    same_as(after(TOTAL), [trainers[1].model])


@pytest.mark.parametrize("dies_at", ["position 1", "its return"])
def test_a_lone_return_is_refused_if_that_rank_was_restarted_before_or_dies_afterwards(store, dies_at):
    def train(trainer):
        for step in trainer.steps(TOTAL):
            dies(trainer.crew, 1, when=f"position {step.position}" == dies_at)
            if (trainer.crew.member.rank, step.position) == (1, AT):
                return
            learn(trainer, step)

    def script(crew):
        train(trainer := trainer_of(crew))
        dies(crew, 1)
        leave(trainer)

    with pytest.raises(LoopRuleError, match=rf"test_breaks.py:\d+: rank 1 has left the loop at position {AT}"):
        job(store, 2, script, returns=dies_at == "position 1")


def test_a_rank_that_first_comes_to_a_step_after_another_has_left_it_and_died_does_not_commit_it(store):
    def script(crew):
        trainer, errors = trainer_of(crew), [InterruptedError]
        trainers.append(trainer)
        trainer.local("errors")
        for step in trainer.steps(TOTAL):
            if (crew.member.rank, step.position) == (0, AT):
                break
            with step:
                if step.position == AT and errors:
                    raise errors.pop()
                learn(trainer, step)
        dies(crew, 0)

    trainers = []
    with pytest.raises(LoopRuleError, match=f"rank 0 has left the loop at position {AT}"):
        job(store, 2, script, returns=False)
    same_as(after(AT), [each.model for each in trainers])


def test_a_death_between_two_slices_of_one_loop_is_no_lone_break(store):
    def script(crew):
        trainer = trainer_of(crew)
        steps = trainer.steps(TOTAL)
        while trainer.position < TOTAL:
            for step in islice(steps, 2):
                learn(trainer, step)
            dies(crew, 1)
        return trainer.model

    same_as(after(TOTAL), job(store, 2, script, returns=False))


@pytest.mark.parametrize("dies_at", ["the write", "the code after the loop"])
def test_a_step_whose_first_rank_has_not_come_to_the_break_is_repeated_by_the_next_start(store, tmp_path, dies_at):
    def script(rank, crew, *, faulty):
        trainer = trainer_of(crew, checkpoint=tmp_path)
        try:
            for step in trainer.steps(TOTAL):
                learn(trainer, step)
                if step.position == AT:
                    if step.first:
                        dies(crew, 0, when=faulty and dies_at == "the write")
                        writes.append(step.position)
                    trainer.model[0].bias.detach().add_(1)
                    break
            dies(crew, 0, when=faulty)
            trainer.once(list)
        except UnfinishedJobError as error:
            trainer._driver.close(error)
            raise
        else:
            leave(trainer)
        finally:
            crew.harbour.kill(crew.member)
        return trainer.model

    writes = []
    models = on_ranks(store, lambda *place: script(*place, faulty=True))[1:]
    if dies_at == "the write":
        assert isinstance(models[0], UnfinishedJobError) and "rank 0 had step.first" in str(models[0])
        models = on_ranks(torch.distributed.PrefixStore("again", store), lambda *place: script(*place, faulty=False))
    expected = after(AT)
    expected[0].bias.detach().add_(1)
    assert writes == [AT]
    same_as(expected, models)


def test_a_restarted_rank_that_broke_first_stops_if_the_older_rank_dies_before_its_own_break(store, tmp_path):
    """Rank 1 is restarted, and breaks. Rank 0 has an error in that step, takes rank 1 back, and dies for good."""

    def two_loops(trainer):
        errors = [InterruptedError]
        trainer.local("errors")
        for step in trainer.steps(TOTAL):
            dies(trainer.crew, 1, when=step.position == 1)
            with step:
                if (trainer.crew.member.rank, step.position) == (0, AT):
                    raise errors.pop() if errors else Killed
                if step.position == AT:
                    break
                learn(trainer, step)
        nn.init.zeros_(trainer.model[0].bias)
        for step in trainer.steps(TOTAL + 1):
            learn(trainer, step)

    def script(crew):
        trainer = trainer_of(crew, checkpoint=tmp_path)
        try:
            with suppress(Killed) if crew.member.rank == 0 else nullcontext():  # so only rank 1 is restarted
                two_loops(trainer)
        except StateLostError as error:
            trainer._driver.close(error)
            raise

    with pytest.raises(StateLostError, match=rf"test_breaks.py:\d+: this rank came to the `break` at position {AT}"):
        job(store, 2, script)
    state = torch.load(tmp_path / f"position-{AT:09d}.pt", weights_only=False)
    assert not state.get("calls")
    torch.testing.assert_close(state["model"]["0.bias"], after(AT)[0].bias.detach())
