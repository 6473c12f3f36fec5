"""What a re-entry and a step of a large model copy and read. The results are those of the unmodified script."""

import queue

import pytest
import torch
from torch import nn

from coxless.errors import StateLostError
from coxless.training.elastic import buffers
from coxless.training.elastic.entry import Entry
from coxless.training.elastic.tracked.parts import undo
from coxless.training.elastic.unwinding import Reenter
from coxless.training.state.delta import probes
from tests.impl.training.elastic.large_path import shrink
from tests.impl.training.elastic.tracked.kit import (
    calm,
    disturbed,
    fail_once,
    outcome,
    parts,
    samples,
    untracked,
    update,
)

pytestmark = pytest.mark.usefixtures("warned")


@pytest.fixture(autouse=True)
def large(monkeypatch):
    shrink(monkeypatch)


def reenter_once(*place):
    """As a collective that fails."""
    try:
        fail_once(*place)
    except OSError:
        raise Reenter from None


def noted(monkeypatch, owner, name):
    """The first argument of each call from now on."""
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda first, *more: calls.append(first) or original(first, *more))
    return calls


def test_the_moments_stay_in_their_memory_through_a_reentry():
    addresses = set()

    def script(track, fault):
        model, optimizer, loader = parts()
        for epoch in track(model, optimizer, loader).range(2):
            for number, batch in enumerate(loader):
                if number:
                    fault(epoch, number)
                update(model, optimizer, batch)
                note(optimizer.state[model[0].weight]["exp_avg"].data_ptr())
        return outcome(model)

    note = addresses.add
    result = disturbed(script, fault=reenter_once)
    assert len(addresses) == 1
    assert result == script(untracked, calm)


def test_a_reentry_that_begins_at_a_savepoint_copies_no_moment_either(monkeypatch):
    """As when a rank returns. The traceback then keeps the loop alive until the function is left."""
    addresses, keep = set(), Entry.keep

    def keep_and_leave(entry, savepoint):
        keep(entry, savepoint)
        if entry.position == 6:
            reenter_once()

    def script(track, fault):
        model, optimizer, _ = parts()
        for _ in track(model, optimizer).range(9):
            update(model, optimizer, samples()[:])
            note(optimizer.state[model[0].weight]["exp_avg"].data_ptr())
        return outcome(model)

    note = addresses.add
    monkeypatch.setattr(Entry, "keep", keep_and_leave)
    result = disturbed(script)
    assert len(addresses) == 1
    assert result == script(untracked, calm)


def test_a_head_that_writes_moments_and_weights_and_then_fails_leaves_the_savepoint_as_it_was():
    entries = iter(range(100))

    def script(track, fault):
        entry = next(entries)
        model, optimizer, loader = parts()
        for epoch in track(model, optimizer, loader).range(3):
            model[0].weight.data.mul_(0.9)
            for state in optimizer.state.values():
                state["exp_avg"].data.mul_(0.5)
            if entry == 1:
                fault("in the head that runs again")
            for number, batch in enumerate(loader):
                update(model, optimizer, batch)
                if (epoch, number) == (1, 1):
                    fault()
        return outcome(model)

    assert disturbed(script) == script(untracked, calm)
    assert next(entries) == 4


def test_a_handler_that_writes_the_weights_while_a_fault_leaves_the_loop_does_not_tear_the_savepoint():
    def script(track, fault):
        model, optimizer, _ = parts()
        try:
            for step in track(model, optimizer).range(8):
                fault(step)
                update(model, optimizer, samples()[:])
        finally:
            model[0].weight.data.mul_(0.5)
        return outcome(model)

    assert disturbed(script, fault=at(6)) == script(untracked, calm)


def with_a_teacher(track, fault, steps, mark=lambda step: None, writes=lambda step: False):
    model, optimizer, _ = parts()
    teacher = nn.Linear(16, 16).requires_grad_(False)
    for step in track(model, optimizer, teacher).range(steps):
        mark(step)
        if writes(step):
            teacher.weight.data[0, 0] += 1  # neither counted, nor among the sampled elements
        fault(step)
        update(model, optimizer, samples()[:])
    return outcome(model, teacher)


def at(failing):
    return lambda step: step == failing and reenter_once()


def test_a_reentry_neither_copies_the_frozen_part_nor_reads_all_of_it(monkeypatch):
    copied = noted(monkeypatch, undo, "copies_of")
    read = noted(monkeypatch, undo, "probe_of")
    disturbed(with_a_teacher, 12, lambda step: (copied.append(step), read.append(step)), fault=at(8))

    def after_step(calls, step):
        return calls[[type(each) is int and each == step for each in calls].index(True) :]

    def copies_of_the_teacher(step):
        return sum(each.shape == (16, 16) for call in after_step(copied, step) if type(call) is list for each in call)

    assert (copies_of_the_teacher(0) > 1, copies_of_the_teacher(4)) == (True, 1)  # that one when the loop ends
    # One probe of all would read the teacher twice.
    assert 0 < sum(each.nbytes for each in after_step(read, 4) if type(each) is not int) < 2 * 16 * 16 * 4


def test_a_hidden_write_that_an_earlier_entry_has_seen_is_undone():
    arguments = 12, lambda step: None, lambda step: True
    assert disturbed(with_a_teacher, *arguments) == with_a_teacher(untracked, calm, *arguments)


def test_a_hidden_write_that_begins_late_is_found_within_a_period(monkeypatch):
    for module in (probes, undo):
        monkeypatch.setattr(module, "PERIOD", 8)
    arguments = 16, lambda step: None, lambda step: step >= 5
    assert disturbed(with_a_teacher, *arguments, fault=at(14)) == with_a_teacher(untracked, calm, *arguments)


def test_a_job_that_resumes_from_disk_looks_for_hidden_writes_anew(tmp_path, monkeypatch):
    def stop(step):
        if step == 9:
            raise KeyError("the first job ends")

    options = {"checkpoint": tmp_path, "every": 2}
    with pytest.raises(KeyError):
        disturbed(with_a_teacher, 14, fault=stop, max_attempts=1, **options)
    monkeypatch.setattr(buffers, "_NONCE", "of another process, in a run of the same name")
    steps = queue.SimpleQueue()  # a list would be rolled back
    result = disturbed(with_a_teacher, 14, steps.put, lambda step: True, fault=at(12), **options)
    assert (first := steps.get()) > 4
    assert result == with_a_teacher(untracked, calm, 14, writes=lambda step: step >= first)


def with_a_table(track, fault, written=None):
    model, optimizer, _ = parts()
    model.register_buffer("table", torch.randn(200, 200))
    for step in track(model, optimizer).range(10):
        if step == written:
            model.table.data[-1, -1] += 1
        fault(step)
        update(model, optimizer, samples()[:])
    return outcome(model)


def test_a_large_constant_is_hashed_and_copied_once_in_a_job(monkeypatch):
    calls = [noted(monkeypatch, buffers, name) for name in ("content_key", "copy_of", "digest_of")]
    assert disturbed(with_a_table) == with_a_table(untracked, calm)
    assert list(map(len, calls)) == [1, 1, 0]


def test_a_hidden_write_to_a_constant_whose_turn_has_not_come_is_never_resumed():
    with pytest.raises(StateLostError):
        disturbed(with_a_table, 6, fault=at(8))
