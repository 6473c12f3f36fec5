"""Loops as people write them, with a fault at each place in turn. The reference is the function as plain Python."""

import argparse
import collections
import copy
import dataclasses
import enum
import io
import itertools
import pathlib
import random
import sys
import types

import numpy as np
import pytest
import torch
from torch import nn
from tqdm import tqdm

from tests.impl.savepoints.inferred_state.variables.replay import Entry, Plain, failed, resumed_everywhere


def assert_resumes(function):
    expected = function(Plain())
    for result in resumed_everywhere(function):
        assert result == expected
    entry = Entry()
    assert (function(entry), entry.warnings) == (expected, [])


class AverageMeter:
    def __init__(self):
        self.sum = self.count = 0

    def update(self, value):
        self.sum += value
        self.count += 1


@dataclasses.dataclass(slots=True)
class EarlyStopper:
    best: float = float("inf")
    waited: int = 0

    def stops(self, loss):
        self.best, self.waited = (loss, 0) if loss < self.best else (self.best, self.waited + 1)
        return self.waited == 2


class Phase(enum.Enum):
    WARM, HOT = 1, 2


Score = collections.namedtuple("Score", "epoch loss")
LOSSES = [5.0, 3.0, 4.0, 2.0, 6.0, 7.0, 1.0]


def early_stopping(entry):
    stopper, best, history = EarlyStopper(), None, {"loss": []}
    for epoch in entry.range(7):
        history["loss"].append(LOSSES[epoch])
        if best is None or LOSSES[epoch] < best.loss:
            best = Score(epoch, LOSSES[epoch])
        if stopper.stops(LOSSES[epoch]):
            reason = f"stopped in {epoch}"
            break
    entry.tick()
    return stopper, best, best.loss, history, reason


def running_loss_in_a_called_function(entry):
    def train(epoch):
        meter, running = AverageMeter(), torch.zeros(())
        for batch in entry.range(3):
            loss = torch.tensor(epoch + batch / 4, requires_grad=True) * 2
            meter.update(loss.item())
            running += loss.detach()
        entry.tick()
        return vars(meter), running.item(), loss.item()

    results = []
    for epoch in entry.range(2):
        results.append(train(epoch))
    return results


def prefetched_batch(entry):
    generator = torch.Generator().manual_seed(1)

    def get_batch():
        return torch.rand(2, 3, 10, 10, generator=generator).to(memory_format=torch.channels_last)

    x, seen = get_batch(), []
    for _ in entry.range(4):
        seen.append((x.tolist(), x.stride()))
        x = get_batch()
    return seen


def numpy_and_generators(entry):
    modern, legacy, python = np.random.default_rng(1), np.random.RandomState(2), random.Random(3)
    confusion, best = np.zeros((30, 30), dtype=np.int32), np.float32(0)
    large = np.zeros(200_000)
    for step in entry.range(4):
        confusion[modern.integers(30), legacy.randint(30)] += 1
        best = max(best, np.float32(python.gauss()))
        last = np.arange(step)
        large[step] = step + 1
    return confusion.tolist(), repr(best), repr(last), large.sum(), legacy.randn(), modern.random(), python.random()


def containers(entry):
    window, counts, seen = collections.deque(maxlen=2), collections.Counter(), set()
    groups, recent = collections.defaultdict(list), collections.OrderedDict(a=1, b=2)
    for step in entry.range(4):
        window.append(step)
        counts[step % 2] += 1
        seen.add((step, "x"))
        groups[step % 3].append(step)
        recent.move_to_end("ab"[step % 2])
        made = [collections.deque([step], 3), collections.defaultdict(int, a=1), types.SimpleNamespace(step=step)]
        made += [Phase.HOT, pathlib.Path(f"{step}.pt"), b"\xff", 1j, range(step), torch.Size([step]), torch.int8]
        made += [frozenset([step]), torch.ones(2).max(0), float("nan"), -0.0, 10**30]
    return repr((window, counts, sorted(seen), groups, recent, made))


def read_only_mappings(entry):
    history, view, totals = frozendict(losses=[]), types.MappingProxyType({"seen": []}), frozendict(steps=0)
    rows = [frozendict(hits=[0]) for _ in range(3000)]
    for step in entry.range(4):
        history["losses"].append(step)
        view["seen"].append(step)
        rows[step]["hits"][0] += 1
        totals |= {"steps": totals["steps"] + 1, step: [step]}
    return repr((history, view, totals, rows[:5]))


class Attributes(dict):
    def __init__(self, **entries):
        super().__init__(entries)
        self.__dict__ = self


class Tagged(list):
    tag = None


def subclasses_of_containers(entry):
    first, tagged = Attributes(steps=0), Tagged()
    for step in entry.range(3):
        first.steps += 1
        tagged.tag = (tagged.tag, step)
        last, other = Attributes(step=step), Tagged([step])
        other.tag = step
    return first, tagged.tag, last.step, other, other.tag


def aliases(entry):
    history = {"train": []}
    train, rows, best = history["train"], [], None
    for step in entry.range(4):
        train.append(step)
        rows.append({"step": step})
        best = rows[-1] if step < 2 else best
        best["age"] = step
    return history, rows, train is history["train"], best is rows[1]


def a_default_that_is_replaced_stays_as_it_is(entry):
    default = {"loss": 9.0}
    best = default
    for step in entry.range(3):
        best = {"loss": min(best["loss"], LOSSES[step])}
    return default, best


def closure_with_nonlocal(entry):
    steps, unread = 0, 0

    def count():
        nonlocal steps
        steps += 1

    def report():
        return steps, unread

    for step in entry.range(3):
        count()
        unread = step
    entry.tick()
    return report()


class Trainer:
    def __init__(self):
        self.best, self.meters = 9.0, [AverageMeter()]

    def note(self, loss):
        self.best = min(self.best, loss)
        self.meters[0].update(loss)

    def fit(self, entry):
        for step in entry.range(4):
            self.note(LOSSES[step])
        entry.tick()
        return self.best, vars(self.meters[0])


class ModuleTrainer(Trainer, nn.Module):
    def __init__(self):
        nn.Module.__init__(self)
        Trainer.__init__(self)


def method(entry):
    return Trainer().fit(entry)


def method_of_a_module(entry):
    return ModuleTrainer().fit(entry)


def class_within_the_function(entry):
    class Row:
        made = 0

        def __init__(self):
            Row.made += 1
            self.number = Row.made

    rows = []
    for _ in entry.range(3):
        rows.append(Row())
    return [(row.number, type(row) is Row) for row in rows]


def generators_between(entry):
    def numbered(items):
        number = 100
        for item in items:
            number += 1
            yield number, item

    total = []
    for number, item in tqdm(numbered(entry.range(4)), file=io.StringIO()):
        total.append((number, item))
    return total


def generator_that_is_one_batch_ahead(entry):
    def prefetched(items):
        previous = None
        for item in items:
            if previous is not None:
                yield previous
            previous = [item]
        yield previous

    seen = []
    for batch in prefetched(entry.range(4)):
        seen += batch
    return seen


def next_in_a_while_loop(entry):
    batches, total = iter(entry.range(4)), 0
    entry.track(batches)
    while True:
        try:
            batch = next(batches)
        except StopIteration:
            break
        total = 2 * total + batch
    return total, batch


def next_in_the_condition(entry):
    batches, total = iter(entry.range(4)), 0
    entry.track(batches)
    while (batch := next(batches, None)) is not None:
        total = 2 * total + batch
    return total


def deleted_after_the_loop(entry):
    for step in entry.range(2):
        activations = torch.ones(step)
    entry.tick()
    del activations
    return "done"


def sum_with_a_graph(entry):
    weight, total = torch.ones((), requires_grad=True), 0
    for step in entry.range(3):
        total += weight * step
    return total.item(), total.requires_grad


def evaluation_in_inference_mode(entry):
    with torch.inference_mode():
        counts, correct, outputs = torch.zeros(1000), torch.zeros(()), []
        for step in entry.range(3):
            counts[step] += 1
            correct += 1
            outputs.append(torch.full((300,), step))
    return counts.tolist(), correct.item(), torch.cat(outputs).tolist()


def write_that_leaves_the_version(entry):
    total = torch.zeros(2)
    for step in entry.range(3):
        total.data.add_(step + 1)
    return total.tolist()


def copies_of_the_best_model(entry):
    model = nn.Sequential(nn.Linear(30, 30), nn.BatchNorm1d(30))
    entry.track(model)
    best_state = copy.deepcopy(model.state_dict())
    for epoch in entry.range(4):
        for parameter in model.parameters():
            nn.init.constant_(parameter, epoch)
        if epoch in (0, 1):
            best_state, best_model, best_layer = copy.deepcopy((model.state_dict(), model, model[0]))
            not_a_copy = model.state_dict()
    numbers = [each.tolist() for state in (best_state, best_model.state_dict(), not_a_copy) for each in state.values()]
    return numbers, best_layer.weight.tolist(), best_state._metadata, type(best_model)


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [
        *(early_stopping, running_loss_in_a_called_function, prefetched_batch, numpy_and_generators, containers),
        *(aliases, a_default_that_is_replaced_stays_as_it_is, closure_with_nonlocal, method, method_of_a_module),
        *(class_within_the_function, generators_between, generator_that_is_one_batch_ahead, next_in_a_while_loop),
        *(next_in_the_condition, deleted_after_the_loop, sum_with_a_graph, evaluation_in_inference_mode),
        *(write_that_leaves_the_version, copies_of_the_best_model, subclasses_of_containers, read_only_mappings),
    ],
)
def test_a_loop_that_is_resumed_gives_what_it_gives_undisturbed(function):
    assert_resumes(function)


@pytest.mark.parametrize("function", [early_stopping, closure_with_nonlocal, generators_between])
def test_a_trace_function_that_reads_the_variables_changes_nothing(function):
    def trace(frame, event, argument):
        if frame.f_code.co_filename != __file__:
            return None
        dict(frame.f_locals)
        return trace

    expected, before = function(Plain()), sys.gettrace()
    sys.settrace(trace)
    try:
        results = resumed_everywhere(function)
    finally:
        sys.settrace(before)
    assert results == [expected] * len(results)


def test_what_the_loop_does_not_change_is_that_of_the_new_entry():
    def main(entry, rank=0):
        args = argparse.Namespace(rank=rank, step=0, paths=[f"rank{rank}"])
        config, device = {"size": 2 + rank, "lr": 1.0}, torch.device("cpu", rank)
        for _ in entry.range(4):
            args.step += 1
            config["lr"] /= 2
        return rank, vars(args), config, device

    assert main(Entry(failed(main, 3).savepoint), rank=1) == main(Plain(), rank=1)


def test_a_number_that_the_loop_assigns_does_not_come_from_a_file_saved_since():
    def main(entry, saved=0.0):
        best = saved
        for epoch in entry.range(3):
            if epoch == 2:
                best = max(best, 1.0)
        return best

    assert main(Entry(failed(main, 2).savepoint), saved=7.0) == 1.0


SCRIPT = """
best_acc1, history = 0, []

def note(epoch):
    history.append(epoch)
    settings.steps += 1

def main(entry):
    global best_acc1, late
    for epoch in entry.range(4):
        best_acc1 += 1
        if epoch >= 2:
            note(epoch)
            late = globals().get("late", 0) + 1
        entry.tick()
    return best_acc1, history, settings.steps, late
"""


def script():
    settings = types.ModuleType("settings")
    settings.steps = 0
    namespace = {"__name__": "script", "settings": settings}
    exec(SCRIPT, namespace)
    return namespace["main"]


def test_globals_are_those_of_the_savepoint_in_a_new_process():
    for fault in range(1, 9):
        main = script()
        savepoint = failed(main, fault).savepoint
        assert script()(Entry(savepoint)) == (4, [2, 3], 2, 2)


def test_a_tree_from_the_middle_of_the_body_fills_what_a_running_function_was_given():
    def main(entry, accuracy, call):
        history = []
        for _ in entry.range(1):
            row = {"accuracy": accuracy}
            history.append(row)
            train(row, call)
        return history

    def train(row, call):
        call()
        row["loss"] = 1.0

    first, second, trees = Entry(), Entry(), []
    first.track(trees)
    main(first, 0.5, lambda: trees.append(first.carried[0].state_dict()))
    history = main(second, 0.9, lambda: second.carried[0].load_state_dict(trees[0]))
    assert history == [{"accuracy": 0.5, "loss": 1.0}]


def test_what_an_iteration_derives_from_the_number_of_ranks_can_be_left_out_of_such_a_tree():
    def main(entry, size, call):
        seen = 0
        for _ in entry.range(1):
            share, seen = 12 // size, seen + size
            call()
        return share, seen

    first, second, trees = Entry(), Entry(), []
    first.track(trees)
    main(first, 3, lambda: trees.append(first.carried[0].state_dict()))
    assert main(second, 2, lambda: second.carried[0].load_state_dict(trees[0], only_carried=True)) == (6, 3)


def test_what_cannot_be_carried_is_named_once_with_the_way_out(tmp_path):
    def main(entry, log, appended):
        numbers, function, best = itertools.count(), None, 0
        for _ in entry.range(4):
            print(next(numbers), file=log)
            print(function, file=appended)
            function = lambda: None  # noqa: E731
            best += 1
        return best

    entry = Entry()
    with open(tmp_path / "a", "w") as log, open(tmp_path / "b", "a") as appended:
        main(entry, log, appended)
        assert main(Entry(failed(lambda entry: main(entry, log, appended), 3).savepoint), log, appended) == 4
    written, first, second = entry.warnings
    assert "cannot carry `log` (a file that it only writes" in written and "results can differ" not in written
    assert "cannot carry `numbers` (an iterator)." in first
    assert "cannot carry `function` (a function)." in second
    assert "coxless.track()" in first and "test_carried.py:" in first


def test_a_generator_that_reads_ahead_before_its_loop_is_named():
    def ahead(items):
        previous = next(items)
        for item in items:
            yield previous
            previous = item

    entry = Entry()
    for _ in ahead(entry.range(3)):
        pass
    assert any("`ahead` (a generator that reads ahead)" in warning for warning in entry.warnings)


def test_a_tree_cannot_make_an_object_that_is_more_than_data():
    def main(entry):
        made = None
        for _ in entry.range(2):
            made = AverageMeter()
        return made

    ((key, (index, tree)),) = failed(main, 2).savepoint.items()
    tree["variables"]["made"][2] = ["class", "tempfile", "_TemporaryFileCloser"]
    entry = Entry({key: (index + 1, tree)})
    assert main(entry) is None
    assert "`made` (the class _TemporaryFileCloser)" in entry.warnings[0]
