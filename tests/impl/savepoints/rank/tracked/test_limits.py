"""What `track` refuses, what it warns about, and what it leaves behind."""

import copy
import gc
import itertools
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import coxless
from coxless.errors import StateMismatchError
from coxless.savepoints.rank.loops import hooks
from tests.impl.savepoints.rank.tracked.kit import (
    calm,
    disturbed,
    fail_once,
    loss_of,
    outcome,
    parts,
    samples,
    untracked,
    update,
)

pytestmark = pytest.mark.usefixtures("warned")


def alone(function):
    return disturbed(lambda *_: function(), max_attempts=1)


class Unsendable:
    def state_dict(self):
        return {"seen": {1}}

    def load_state_dict(self, state):
        raise AssertionError


@pytest.mark.parametrize(
    ("things", "named", "error", "words"),
    [
        ([0.0], {}, TypeError, "A plain value needs a name"),
        ([iter([])], {}, TypeError, "the DataLoader that the iterator comes from"),
        ([], {"meter": Unsendable()}, TypeError, "the state of 'meter': a set cannot be sent"),
        ([], {"seen": {1}}, TypeError, "the value 'seen' cannot be kept"),
        ([], {"count": 0}, ValueError, "'count' cannot be the name"),
        ([], {"enumerate": 0}, ValueError, "'enumerate' cannot be the name"),
    ],
)
def test_what_cannot_be_restored_is_refused_at_once(things, named, error, words):
    with pytest.raises(error, match=words):
        alone(lambda: coxless.track(*things, **named))


@pytest.mark.slow
def test_track_works_once_in_a_training_and_its_loops_only_there():
    with pytest.raises(RuntimeError, match="name all state in one call"):
        alone(lambda: (coxless.track(), coxless.track()))
    state = alone(lambda: coxless.track(best=3))
    assert state.best == 3
    with pytest.raises(AttributeError, match="no value 'worst' is tracked"):
        _ = state.worst
    with pytest.raises(RuntimeError, match="after its training"):
        next(iter(state.range(3)))


def in_a_comprehension(state, _):
    return [step * 2 for step in state.range(3)]


def second_in_a_zip(state, loader):
    for _ in zip(loader, state.range(3), strict=True):
        pass


def cycled(state, loader):
    batches = itertools.cycle(loader)
    for _ in state.range(3):
        next(batches)


@pytest.mark.parametrize(
    ("loop", "words"),
    [(in_a_comprehension, "write a for statement"), (second_in_a_zip, "first member of a zip"), (cycled, "yield from")],
)
def test_a_loop_that_could_not_resume_is_refused_without_a_fault(loop, words):
    loader = DataLoader(samples(), 8)
    with pytest.raises((RuntimeError, TypeError), match=words):
        alone(lambda: loop(coxless.track(loader), loader))


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_each_thing_that_the_script_has_forgotten_is_told_once(warned, monkeypatch):
    monkeypatch.setattr(hooks, "LONG", 3)

    def script():
        model, optimizer, loader = parts()
        other, scheduler = torch.optim.Adam(model.parameters()), lr_scheduler.ReduceLROnPlateau(optimizer)
        batches = iter(loader)
        state = coxless.track(model, optimizer)
        for _ in state.range(3):
            scheduler.step(update(model, optimizer, next(batches)))
            other.step()
        for _ in state.range(2):
            for batch in loader:
                update(model, optimizer, batch)
        update(model, optimizer, batch)

    alone(script)
    for words in ("scheduler (Reduce", "optimizer (Adam)", "DataLoader that is not", "3 updates without", "outside of"):
        assert sum(words in each for each in warned()) == 1, words


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_an_evaluation_that_runs_again_on_later_weights_is_told(warned):
    def script(track, fault):
        model, optimizer, loader = parts()
        state = track(model, optimizer, loader)
        for _ in state.range(1):
            loss_of(model, samples()[:])
            for number, batch in enumerate(loader):
                update(model, optimizer, batch)
                fault(number)
        return outcome(model)

    assert disturbed(script) == script(untracked, calm)
    assert ["uses, copies or saves its model before a tracked loop" in each for each in warned()] == [True]


def with_a_teacher(track, fault, *, copies_first=False):
    model, optimizer, _ = parts()
    teacher = copy.deepcopy(model) if copies_first else None
    state, (x, y) = track(model, optimizer), samples()[:]
    teacher, baseline = (teacher or copy.deepcopy(model)).eval(), model[0].weight.sum().item()
    for step in state.range(3):
        update(model, optimizer, (x, y + teacher(x).detach()))
        fault(step)
    return outcome(model, baseline=baseline)


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("copies_first", [False, True])
def test_code_before_the_first_loop_sees_the_first_weights_again(warned, copies_first):
    script = partial(with_a_teacher, copies_first=copies_first)
    assert disturbed(script) == script(untracked, calm)
    assert warned() == []


@pytest.mark.slow
def test_epochs_that_no_tracked_loop_counts_are_told_before_any_fault(warned):
    def script():
        model, optimizer, loader = parts()
        coxless.track(model, optimizer, loader)
        for _ in range(3):
            for batch in loader:
                update(model, optimizer, batch)

    alone(script)
    assert ["no tracked loop counts its epochs" in each for each in warned()] == [True]


def resumable(width=1, optimizer=True, loops=1, steps=2):
    model = nn.Linear(1, width)
    state = coxless.track(model, torch.optim.SGD(model.parameters()) if optimizer else None)
    for _ in range(loops):
        for _ in state.range(steps):
            fail_once()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"width": 2}, r"the parameter 'bias' is float32 \[1\] there and float32 \[2\] here"),
        ({"optimizer": False}, "it has the optimizer 'optimizer', and the script tracks no optimizer"),
        ({"loops": 0}, "it has ended without coming to that loop"),
    ],
)
def test_a_state_that_does_not_fit_the_next_start_ends_the_job(change, words):
    calls = itertools.chain([{}], itertools.repeat(change))
    with pytest.raises(StateMismatchError, match=words):
        disturbed(lambda *_: resumable(**next(calls)), max_attempts=2)


@pytest.mark.slow
@pytest.mark.parametrize("failing", [8, 9])
def test_a_write_through_data_is_undone_also_the_first_time(failing):
    def script(track, fault):
        model, optimizer, _ = parts()
        for step in track(model, optimizer).range(12):
            if step >= 8:
                model[0].weight.data[0, 0] += 1
            if step == failing:
                fault()
            update(model, optimizer, samples()[:])
        return outcome(model)

    assert disturbed(script) == script(untracked, calm)


@pytest.mark.long
def test_a_head_and_a_handler_that_write_weights_and_moments_leave_the_savepoint_as_it_was():
    def script(track, fault):
        model, optimizer, loader = parts()
        try:
            for epoch in track(model, optimizer, loader).range(3):
                model[0].weight.data.mul_(0.9)
                for state in optimizer.state.values():
                    state["exp_avg"].data.mul_(0.5)
                for number, batch in enumerate(loader):
                    update(model, optimizer, batch)
                    fault(epoch, number)
        finally:
            model[0].weight.data.mul_(0.5)
        return outcome(model)

    assert disturbed(script) == script(untracked, calm)


@pytest.mark.slow
def test_a_thread_that_reads_a_tracked_loader_gets_its_batches_and_a_warning(warned):
    def script():
        coxless.track(loader := DataLoader(samples(), 8))
        with ThreadPoolExecutor(1) as pool:
            return len(pool.submit(list, loader).result())

    assert alone(script) == 3
    assert ["read by another thread" in each for each in warned()] == [True]


@pytest.mark.slow
def test_a_closed_session_leaves_no_model_or_hook_behind():
    loader, seen = DataLoader(samples(), 8), weakref.WeakSet()
    before = DataLoader.__iter__, nn.Module.load_state_dict, nn.Module.state_dict, lr_scheduler.LRScheduler.step

    def script(track, fault):
        model, optimizer, _ = parts()
        seen.update([model, optimizer, *model.modules()])
        state = track(model, optimizer, loader)
        assert not copy.deepcopy(model)._load_state_dict_pre_hooks
        for _ in state.range(1):
            for number, batch in enumerate(loader):
                update(model, optimizer, batch)
                fault(number)

    disturbed(script, max_attempts=3)
    gc.collect()
    assert not seen
    assert before == (
        DataLoader.__iter__,
        nn.Module.load_state_dict,
        nn.Module.state_dict,
        lr_scheduler.LRScheduler.step,
    )
    assert enumerate.__module__ == "builtins"
