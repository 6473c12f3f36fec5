"""The variables of a script that trains under `coxless.track`, which names none of them."""

import collections
import copy
import logging
import random

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler, default_collate

from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, loss_of, outcome, parts, samples, untracked, update

steps = 0


def train(model, optimizer, loader, history, fault):
    global steps
    running = torch.zeros(())
    for number, batch in enumerate(loader):
        running += update(model, optimizer, batch)
        steps += 1
        history["batches"] += [{"step": steps}] * 4
        fault(steps, number)
    return running.item()


def script(track, fault):
    global steps
    steps = 0
    model, optimizer, loader = parts()
    wide = nn.Linear(30, 30)
    state = track(model, wide, optimizer, loader)
    best, history = float("inf"), collections.defaultdict(list)
    for epoch in state.range(4):
        with torch.no_grad():  # A replay evaluates later weights here.
            before = loss_of(model.eval(), loader.dataset.tensors).item()
        history["before"].append(before)
        history["train"].append(train(model.train(), optimizer, loader, history, fault))
        if epoch < 2 and before < best:
            best, best_state = before, copy.deepcopy([model.state_dict(), wide.state_dict()])
        fault(epoch)
    fault()
    model.load_state_dict(best_state[0])
    return outcome(model, best=best, history=history, steps=steps, wide=best_state[1]["weight"].tolist())


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_a_fault_in_each_step_and_after_each_epoch_changes_no_result(caplog):
    expected = script(untracked, calm)
    with caplog.at_level(logging.WARNING):
        assert disturbed(script) == expected
    assert "a fault at" in caplog.text and "cannot carry" not in caplog.text


class Noisy(Dataset):
    def __init__(self):
        self.samples, self.noise, self.shifts = samples(), 0.0, [Shift()]
        self.cache, self.reads = None, [0] * 24

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        x, y = self.samples[index]
        self.reads[index] += 1
        y = y + self.reads[index]
        return x + self.noise * torch.randn(4) + self.shifts[0].by, y

    def harden(self):
        self.shifts[0].by += 0.25


class Shift:
    by = 0.0


def schedule_by_attributes(track, fault):
    model, optimizer, _ = parts()
    loader, criterion = DataLoader(Noisy(), 8), nn.HuberLoss()
    for epoch in track(model, optimizer, loader).range(3):
        if epoch == 1:
            model[2].p, model[1].momentum, criterion.delta, loader.dataset.noise = 0.05, 0.01, 0.1, 0.5
        for number, (x, y) in enumerate(loader):
            optimizer.zero_grad()
            criterion(model(x), y).backward()
            optimizer.step()
            model[2].p *= 0.9
            fault(epoch, number)
        loader.dataset.harden()
        fault(epoch)
    return outcome(model, p=model[2].p)


def new_transform(track, _fault):
    model, optimizer, _ = parts()
    loader = DataLoader(Noisy(), 8)
    for _ in track(model, optimizer, loader).range(2):
        loader.dataset.cache = model.activation = lambda index: samples()[index]


@pytest.mark.long
def test_attributes_that_the_loop_assigns_to_layers_and_datasets_are_carried(caplog):
    assert disturbed(schedule_by_attributes) == schedule_by_attributes(untracked, calm)
    assert "a fault at" in caplog.text and "cannot carry" not in caplog.text and "other batches" not in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_a_function_that_the_loop_assigns_to_a_dataset_is_named_in_a_warning(caplog):
    disturbed(new_transform)
    assert "`loader.dataset.cache` (a function)" in caplog.text and "`model.activation` (a function)" in caplog.text


class Reshuffled(Sampler):
    def __init__(self):
        self.order = list(range(24))

    def __iter__(self):
        random.shuffle(self.order)
        return iter(self.order)


class Stream(IterableDataset):
    def __init__(self):
        self.order, self.buffer = list(range(24)), []

    def __iter__(self):
        random.shuffle(self.order)
        for index in self.order:
            self.buffer.append(index)
            if len(self.buffer) > 2:
                yield samples()[self.buffer.pop(1)]


class Collator:
    def __init__(self):
        self.sizes = []

    def __call__(self, rows):
        self.sizes.append(len(rows))
        x, y = default_collate(rows)
        return x, y + len(self.sizes)


def stateful_loader(track, fault, options):
    model, optimizer, _ = parts()
    loader = DataLoader(batch_size=8, collate_fn=Collator(), **options())
    for epoch in track(model, optimizer, loader).range(3):
        for number, batch in enumerate(loader):
            update(model, optimizer, batch)
            if epoch and number:
                fault(epoch, number)
    return outcome(model, sizes=loader.collate_fn.sizes)


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [lambda: {"dataset": samples(), "sampler": Reshuffled()}, lambda: {"dataset": Stream()}]
)
def test_what_a_sampler_a_stream_and_a_collate_function_keep_is_carried(options, caplog):
    assert disturbed(stateful_loader, options) == stateful_loader(untracked, calm, options)
    assert "a fault at" in caplog.text and "cannot carry" not in caplog.text and "other batches" not in caplog.text


class Counted(Noisy):
    calls = 0

    def __getitem__(self, index):
        self.calls += 1
        return self.samples[index]


def changed_beside_workers(track, fault):
    model, optimizer, _ = parts()
    (dataset := Counted()).calls = 0
    loader = DataLoader(dataset, 8, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    for epoch in track(model, optimizer, loader).range(2):
        dataset.noise = epoch
        for number, batch in enumerate(loader):
            update(model, optimizer, batch)
            if epoch and number == 2:
                fault()


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_what_differs_between_a_dataset_and_the_copies_of_its_workers_is_named(caplog):
    disturbed(changed_beside_workers)
    assert "workers change `dataset.calls`" in caplog.text and "has changed `dataset`, which" in caplog.text


STOCK_GROUPS = []
"""If a DDP drops the last reference to one, Gloo joins its threads with the GIL held, and may deadlock."""


def wrapped_anew(track, fault):
    dist.init_process_group("gloo", **{"store": dist.HashStore(), "rank": 0, "world_size": 1} if fault is calm else {})
    if fault is calm:
        STOCK_GROUPS.append(dist.group.WORLD)
    net, _, loader = parts(12)
    optimizer = torch.optim.Adam(net[1:].parameters(), 0.05)
    net[0].requires_grad_(False)
    model = DistributedDataParallel(net)
    for epoch in track(model, optimizer, loader).range(3):
        if epoch == 1:
            optimizer.add_param_group({"params": net[0].requires_grad_().parameters()})
            model = DistributedDataParallel(net, find_unused_parameters=True)
        for number, batch in enumerate(loader):
            update(model, optimizer, batch)
            fault(epoch, number)
    averaged = sum(len(bucket.parameters()) for bucket in model.reducer._get_zeros_like_grad_buckets())
    dist.destroy_process_group()
    return outcome(net, same=model.module is net, averaged=averaged, option=model.find_unused_parameters)


def other_wrapper(track, _fault):
    net, optimizer, loader = parts()
    model = net
    for epoch in track(net, optimizer, loader).range(2):
        if epoch == 0:
            model = nn.Sequential(*net)
        update(model, optimizer, samples()[:])


@pytest.mark.slow
def test_a_ddp_that_the_loop_has_made_comes_back_around_the_tracked_parameters(caplog):
    assert disturbed(wrapped_anew) == wrapped_anew(untracked, calm)
    assert "a fault at" in caplog.text and "cannot carry" not in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_another_wrapper_is_not_taken_for_a_copy_but_named_in_a_warning(caplog):
    disturbed(other_wrapper)
    assert "`model` (a new Sequential around parameters from before the loop)" in caplog.text


def hook_in_the_loop(track, fault):
    model, optimizer, _ = parts()
    for step in track(model, optimizer).range(4):
        if step == 1:
            model[0].weight.register_hook(torch.zeros_like)
        update(model, optimizer, samples()[:])
        if step == 2:
            fault()


def hook_that_reads_a_variable(track, fault):
    model, optimizer, _ = parts()
    factor = 1.0
    model[0].weight.register_hook(lambda gradient: gradient * factor)
    for step in track(model, optimizer).range(4):
        if step == 1:
            factor = 0.0
        update(model, optimizer, samples()[:])
        if step == 2:
            fault()
    return outcome(model)


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_a_hook_that_is_lost_gets_a_warning_whose_advice_works(caplog):
    assert disturbed(hook_that_reads_a_variable) == hook_that_reads_a_variable(untracked, calm)
    assert "a fault at" in caplog.text and "hooks" not in caplog.text
    disturbed(hook_in_the_loop)
    assert "the model has 0 hooks, and had 1" in caplog.text
