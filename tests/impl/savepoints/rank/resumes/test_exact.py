"""By default a job gives the result of a run without faults, or it ends with its state saved."""

import copy
import functools
import queue
import threading
import time
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from coxless.errors import CoxlessError
from tests.impl.savepoints.rank.tracked.kit import (
    _visits,
    calm,
    disturbed,
    loss_of,
    outcome,
    parts,
    samples,
    untracked,
    update,
)

pytestmark = [pytest.mark.usefixtures("warned"), pytest.mark.slow]
BATCH = samples()[:8]


def entry():
    """How often the script has begun. No savepoint sees that."""
    return next(_visits("entries"))


# --- Known before any fault


def untracked_optimizer(model, optimizer, state):
    other = torch.optim.Adam(model.parameters())
    for _ in state.range(50):
        update(model, optimizer, BATCH)
        other.step()


def untracked_scheduler(model, optimizer, state):
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    for _ in state.range(50):
        update(model, optimizer, BATCH)
        scheduler.step()


def own_iterator(model, optimizer, state):
    batches = (BATCH for _ in range(50))
    for _ in state.range(50):
        update(model, optimizer, next(batches))


def undeclared_cache(model, optimizer, state):
    noise = functools.cache(lambda _: torch.randn(8, 4))
    for step in state.range(50):
        update(model, optimizer, (BATCH[0] + noise(step % 2), BATCH[1]))


def evaluation_first(model, optimizer, state):
    for _ in state.range(10):
        loss_of(model, BATCH)
        for _ in state.range(5):
            update(model, optimizer, BATCH)


def copy_between_loops(model, optimizer, state):
    for _ in state.range(2):
        update(model, optimizer, BATCH)
    teacher = copy.deepcopy(model)
    for _ in state.range(50):
        update(model, optimizer, (BATCH[0], teacher(BATCH[0]).detach()))


@pytest.mark.parametrize(
    ("loop", "told"),
    [
        (untracked_optimizer, r"an optimizer \(Adam\) that is not tracked|cannot carry `other"),
        (untracked_scheduler, r"a scheduler \(StepLR\) that is not tracked"),
        (own_iterator, r"cannot carry `batches` \(an iterator\)"),
        (undeclared_cache, "cannot carry `noise`"),
        (evaluation_first, "uses, copies or saves its model before a tracked loop"),
        (copy_between_loops, "uses, copies or saves its model before a tracked loop"),
    ],
)
def test_what_a_fault_would_lose_is_refused_in_the_first_steps_without_one(loop, told):
    def script(track, _fault):
        model, optimizer, _ = parts()
        optimizer.register_step_post_hook(lambda *_: next(_visits("updates")))
        loop(model, optimizer, track(model, optimizer))

    with pytest.raises(CoxlessError, match=rf"rank 0 cannot resume exactly\. .*({told}).* add --allow-inexact"):
        disturbed(script)
    assert next(_visits("updates")) <= 3


def prefetched(loader):
    batches = queue.Queue(1)
    threading.Thread(target=lambda: [batches.put(each) for each in loader], daemon=True).start()
    return batches


def test_a_thread_that_reads_a_tracked_loader_across_savepoints_is_refused():
    def script(track, _fault):
        model, optimizer, loader = parts(2)
        state = track(model, optimizer, loader)
        state.local("batches")
        batches = prefetched(loader)
        try:
            for _ in state.range(8):
                update(model, optimizer, batches.get())
        finally:
            batches.shutdown(immediate=True)

    with pytest.raises(CoxlessError, match="read by another thread, so a fault would lose"):
        disturbed(script)


# --- Known at the resume


def two_phases(track, fault, read):
    model, optimizer, _ = parts()
    state = track(model, optimizer)
    for number in state.range(3):
        optimizer.param_groups[0]["lr"] = 0.01 * (number + 1)
        update(model, optimizer, BATCH)
    base = read(optimizer.param_groups[0]["lr"])
    for number in state.range(6):
        if number % 3 == 1:
            rate = base if type(base) is float else base[0] if type(base) is list else base.rate
            optimizer.param_groups[0]["lr"] = rate * 0.99999**number
        update(model, optimizer, BATCH)
        if number == 2:
            fault()
    return outcome(model)


@pytest.mark.parametrize(
    ("mode", "read"),
    [
        ("inferred", float),
        ("explicit", float),
        ("inferred", lambda rate: [rate]),
        ("inferred", lambda rate: SimpleNamespace(rate=rate)),
    ],
)
def test_a_base_rate_from_between_two_loops_ends_the_job_with_its_state(mode, read, monkeypatch, tmp_path, verdicts):
    monkeypatch.setenv("COXLESS_STATE", mode)
    with pytest.raises(CoxlessError, match="the resume at step 5 is not exact"):
        disturbed(two_phases, read, checkpoint=tmp_path)
    assert "has computed `base" in verdicts[0] and "in place of" in verdicts[0]
    assert max(tmp_path.glob("savepoint-*")).name == "savepoint-000000005"


def test_a_lost_hook_ends_the_job_also_if_the_repeated_step_does_not_need_it(verdicts):
    def script(track, fault):
        model, optimizer, _ = parts()
        for step in track(model, optimizer).range(4):
            if step == 0:
                model[0].weight.register_hook(lambda gradient: gradient.clamp(-1e9, 1e9))
            update(model, optimizer, BATCH)
            if step == 2:
                fault()

    with pytest.raises(CoxlessError, match="is not exact"):
        disturbed(script)
    assert "the model has 0 hooks, and had 1" in verdicts[0]


@pytest.mark.usefixtures("inexact")
def test_a_resume_after_an_accepted_warning_is_not_called_exact(verdicts):
    def script(track, fault):
        model, optimizer, _ = parts()
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100)
        for step in track(model, optimizer).range(4):
            update(model, optimizer, BATCH)
            scheduler.step()
            if step == 2:
                fault()

    disturbed(script)
    assert verdicts == ["unchecked"]


def weighted(track, _fault, *, kind, edited, last):
    model, optimizer, _ = parts()
    weights = {number: 2.0 if number == edited else 1.0 for number in range(1000)}
    weights = weights if kind is dict else [*weights.values()]
    for step in track(model, optimizer).range(4):
        weights[step] += update(model, optimizer, BATCH)
        if step == last:
            raise MemoryError
    return weights[777]


@pytest.mark.parametrize("kind", [list, dict])
def test_an_edit_in_a_long_table_that_the_loop_changes_is_refused_and_applies_with_reset(kind, launch, monkeypatch):
    launch(weighted, kind=kind, edited=None, last=2)
    with pytest.raises(CoxlessError, match=r"another value to `weights`.* --reset weights"):
        launch(weighted, kind=kind, edited=777, last=None)
    monkeypatch.setenv("COXLESS_RESET", "weights")
    assert launch(weighted, kind=kind, edited=777, last=None) == 2.0


# --- Sound scripts


def optimizer_of_each_step(track, fault):
    model, optimizer, _ = parts()
    for step in track(model, optimizer).range(4):
        inputs = BATCH[0].clone().requires_grad_()
        attack = torch.optim.Adam([inputs], maximize=True)
        for _ in range(2):
            update(model, attack, (inputs, BATCH[1]))
        update(model, optimizer, (inputs.detach(), BATCH[1]))
        fault(step)
    return outcome(model)


def loader_of_each_epoch(track, fault):
    model, optimizer, _ = parts()
    for step in track(model, optimizer).range(3):
        for batch in DataLoader(samples(), 12, shuffle=True, generator=torch.Generator().manual_seed(step)):
            update(model, optimizer, batch)
        fault(step)
    return outcome(model)


def timed_phases(track, fault):
    model, optimizer, _ = parts()
    state, began, process = track(model, optimizer), time.time(), 1000 + entry()
    loss_of(model.eval(), BATCH)
    for _ in state.range(2):
        update(model.train(), optimizer, BATCH)
    took, deadline = time.time() - began, time.time() + 3600
    eta = took * 3

    def train_one_epoch(epoch):
        memory = next(_visits("readings"))
        for number in state.range(2):
            print(process, eta, deadline, memory, update(model.train(), optimizer, BATCH))
            fault(epoch, number)

    for epoch in state.range(3):
        train_one_epoch(epoch)
        loss_of(model.eval(), BATCH)
    return outcome(model)


def own_best_score(track, fault):
    model, optimizer, _ = parts()
    best = torch.tensor(float(entry()))  # as from the script's own checkpoint
    for step in track(model, optimizer).range(4):
        print(best, update(model, optimizer, BATCH))
        if step:
            fault(step)
        best = torch.tensor(float(step))
    return outcome(model, best=best.item())


def unwritten_memory(track, fault):
    model, optimizer, _ = parts()
    scores = torch.empty(100)
    scores.numpy()[:] = entry()  # as an allocator would leave it: the tensor's version stays 0
    for step in track(model, optimizer).range(4):
        update(model, optimizer, BATCH)
        fault(step)
        if step == 3:
            scores.zero_()
    return outcome(model, scores=scores.tolist())


def rounded_statistics(track, fault):
    model, optimizer, _ = parts()
    means = torch.arange(100.0) * (1 + 2e-7 * entry())
    for step in track(model, optimizer).range(4):
        print(means.sum(), update(model, optimizer, BATCH))
        fault(step)
    return outcome(model)


def declared_iterator(track, fault):
    model, optimizer, _ = parts()
    state, spinner = track(model, optimizer), iter("|/-" * 9)
    state.local("spinner")
    for step in state.range(4):
        print(next(spinner), update(model, optimizer, BATCH))
        fault(step)
    return outcome(model)


@pytest.mark.parametrize(
    "script",
    [
        optimizer_of_each_step,
        loader_of_each_epoch,
        timed_phases,
        own_best_score,
        unwritten_memory,
        rounded_statistics,
        declared_iterator,
    ],
)
def test_a_sound_script_is_not_stopped(script, warned, verdicts):
    assert disturbed(script) == script(untracked, calm)
    assert warned() == [] and set(verdicts) <= {"exact", "close", "unchecked"} and verdicts
