"""`break` rolls nothing back and saves its position; an exception rolls the step back."""

import copy
from contextlib import nullcontext, suppress
from itertools import islice

import pytest
import torch
from torch import nn

from coxless.training import DataParallel
from tests.impl.training.ranks import Crew, Harbour, X
from tests.impl.training.restart.test_checkpoints import positions
from tests.impl.training.restart.test_restart import written


def trainer_of(store, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 1))
    return DataParallel(Crew(Harbour(store, 1), 0), model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


def learn(trainer):
    trainer.model(X).square().mean().backward()


class Bar:
    """Holds its iterable beyond the loop, as tqdm does."""

    def __init__(self, items):
        self.items = items

    def __iter__(self):
        for item in self.items:  # noqa: UP028
            yield item


def by_break():
    return True


def by_a_call():
    raise KeyError


@pytest.mark.parametrize("wrap", [Bar, lambda steps: steps], ids=["bar", "plain"])
@pytest.mark.parametrize(("leave", "passes"), [(by_break, 3), (by_a_call, 2)])
def test_only_an_exception_rolls_back_the_step_that_it_ends(store, wrap, leave, passes):
    trainer = trainer_of(store)
    kept = trainer.keep(passes=0)

    steps = wrap(trainer.steps(9))
    with suppress(KeyError):
        for step in steps:
            learn(trainer)
            kept.passes += 1
            if step.position == 2 and leave():
                break
    assert (kept.passes, int(trainer.model[1].num_batches_tracked)) == (passes, passes)


def test_an_exception_is_told_from_a_break_wherever_in_the_body_it_comes(store):
    def in_an_inner_iterator(trainer):
        for _ in trainer.steps(9):
            learn(trainer)
            for _ in iter(by_a_call, None):
                pass

    def through_a_finally(trainer):
        for _ in trainer.steps(9):
            try:
                learn(trainer)
                by_a_call()
            finally:
                trainer.model.train()

    for loop in (in_an_inner_iterator, through_a_finally):
        trainer = trainer_of(store)
        with pytest.raises(KeyError):
            loop(trainer)
        assert trainer.model[1].num_batches_tracked == 0


def test_one_iterator_may_be_taken_in_slices(store):
    trainer = trainer_of(store)
    steps = trainer.steps(6)
    for _ in range(3):
        for _ in islice(steps, 3):
            learn(trainer)
    assert (trainer.position, trainer.model[1].num_batches_tracked) == (6, 6)


def test_a_job_that_breaks_at_a_time_limit_is_continued_to_the_bits_of_one_that_does_not(store, tmp_path):
    def job(folder, limit=None):
        trainer = trainer_of(store, checkpoint=folder)
        for step in trainer.steps(9):
            learn(trainer)
            if step.position == limit:
                break
        written()
        return trainer.model.state_dict()

    job(tmp_path / "stopped", limit=4)
    assert positions(tmp_path / "stopped") == [4]
    torch.testing.assert_close(job(tmp_path / "stopped"), job(tmp_path / "calm"), rtol=0, atol=0)


@pytest.mark.parametrize("with_optimizer", [False, True])
def test_the_best_weights_that_are_loaded_before_a_break_stay_and_are_no_checkpoint(store, tmp_path, with_optimizer):
    trainer = trainer_of(store, checkpoint=tmp_path)
    for step in trainer.steps(9):
        if step.position == 1:
            best = copy.deepcopy(trainer.state_dict())
        if step.position == 4:
            committed = copy.deepcopy(trainer.model.state_dict())
            trainer.load_state_dict(best) if with_optimizer else trainer.model.load_state_dict(best["model"])
            break
        learn(trainer)
    written()
    torch.testing.assert_close(trainer.model.state_dict(), best["model"], rtol=0, atol=0)
    saved = [torch.load(path)["model"] for path in tmp_path.glob("position-*.pt")]
    torch.testing.assert_close(saved, [] if with_optimizer else [committed], rtol=0, atol=0)


@pytest.mark.parametrize("keeps", [False, True])
def test_an_error_in_the_code_after_an_update_tears_what_that_code_was_to_change(store, keeps):
    trainer = trainer_of(store)
    if keeps:
        trainer.keep(updates=0)
    with suppress(KeyError):
        for step in trainer.turns(9):
            by_a_call() if step is None else learn(trainer)
    with pytest.raises(RuntimeError, match="this state is a mixture") if keeps else nullcontext():
        assert trainer.state_dict()["position"] == 1
