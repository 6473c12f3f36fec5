"""What the trees of one savepoint share, and what stays in memory."""

import copy
import gc
import logging
import weakref

import pytest
import torch
from torch import nn

from coxless._internal.introspection.frames import caller_of, loop_frame
from coxless._internal.trees.packing import pack
from coxless.savepoints.inferred_state.script.callers import InferredCallers
from coxless.savepoints.inferred_state.script.frame_variables import can_resume
from coxless.training.state.transfer import digest_of
from tests.impl.savepoints.inferred_state.variables.replay import Entry, Fault, Plain, failed


def sent(trees):
    """For each savepoint, the bytes of its tree with those parts that the one before did not have."""
    known = {}
    for tree in trees:
        shape, tensors = pack({**tree, "rare": {key: part for key, part in tree["rare"].items() if key not in known}})
        known = tree["rare"]
        yield len(shape) + sum(tensor.nbytes for tensor in tensors)


def test_batches_activations_and_tracked_objects_are_not_carried():
    def main(entry):
        model, logger, total = nn.Linear(2, 2), logging.getLogger(__name__), 0.0
        optimizer = torch.optim.SGD(model.parameters())
        weights, group = model.state_dict(), optimizer.param_groups[0]
        entry.track(model, optimizer)
        for _ in entry.range(3):
            x = torch.ones(2)
            with torch.autocast("cpu", enabled=False):
                output = model(x)

            def closure():
                return model(x).sum()  # noqa: B023

            (output.sum() + closure()).backward()
            optimizer.step()
            group["lr"] /= 2
            total += sum([x.item() for x in output])
            logger.debug("%s", weights)
        return total, [x for x in range(2)]  # noqa: C416

    main(entry := Entry())
    assert {name for tree in entry.trees for name in (*tree["variables"], *tree["changes"], *tree["rare"])} == {"total"}
    assert not entry.warnings


def test_the_best_state_is_copied_when_it_is_new_and_not_again():
    def main(entry):
        model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(20)))
        entry.track(model)
        for step in entry.range(9):
            if step in (1, 5):
                nn.init.constant_(model[0].weight, step)
                best = copy.deepcopy(model.state_dict())
            if step == 7:
                best["3.weight"].zero_()
        return best["3.weight"].abs().sum()

    main(entry := Entry())
    sizes = list(sent(entry.trees))
    assert [step for step, size in enumerate(sizes) if size > 10_000] == [2, 6, 8]
    assert sizes[6] < sizes[2] / 5, "a layer that is the same in both is not sent again"
    assert entry.trees[3]["rare"] is entry.trees[5]["rare"]
    assert main(Entry(entry.savepoint | entry.loops)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("row", [float, lambda step: {"step": step}], ids=["numbers", "dictionaries"])
def test_a_long_history_is_not_written_again_for_each_tree(row):
    def main(entry):
        history = []
        for step in entry.range(600):
            history.append(row(step))
        return history

    main(entry := Entry())
    sizes = list(sent(entry.trees))
    whole = len(pack(entry.trees[-1])[0])
    assert sum(sizes[300:]) / 300 < whole / 10
    assert len(entry.trees[-1]["rare"]) < 10
    assert main(Entry(failed(main, 590).savepoint)) == main(Plain())


def test_a_change_far_back_in_a_long_list_is_carried():
    def main(entry):
        counts, rows = [0] * 1000, []
        for step in entry.range(6):
            counts[step * 100] += 1
            rows += [[step] for _ in range(100)]
            rows[step].append("changed")
        return counts, rows

    assert main(Entry(failed(main, 5).savepoint)) == main(Plain())


def test_a_tree_does_not_change_with_the_variables():
    def main(entry):
        history, total, large = [], torch.zeros(()), torch.zeros(1000)
        for step in entry.range(40):
            history.append(step)
            total += 1
            large += 1
            written.append(digest_of(entry.trees[-1]))

    written = []
    main(entry := Entry(left_alone=[written]))
    assert [digest_of(tree) for tree in entry.trees[:-1]] == written


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("fault_at", [None, 2])
def test_no_tensor_outlives_its_variable(no_collector, fault_at):
    alive, freed = [], []

    def main(entry):
        model, kept = nn.Linear(2, 2), []
        alive.append(weakref.ref(model.weight))
        for _ in entry.range(3):
            activation = torch.zeros(1000)
            kept.append(torch.ones(1000))
            alive.append(weakref.ref(kept[-1]))
            previous = weakref.ref(activation)
            entry.carried[0].state_dict()
            activation = None
            freed.append(previous() is None)
        return model(torch.ones(2)).tolist()

    entry = Entry(fault_at=fault_at, left_alone=[alive, freed])
    try:
        main(entry)
    except Fault:
        entry.rewind()
    assert len(alive) > 2 and all(freed)
    assert [each() for each in alive] == [None] * len(alive)


class Asking:
    def __init__(self):
        self.answers = []

    def __iter__(self):
        return self

    def __next__(self):
        self.answers.append(can_resume(loop_frame()))
        if len(self.answers) > 40:  # Enough for the interpreter to specialize the call.
            raise StopIteration
        return 1


@pytest.mark.parametrize(
    ("source", "resumable"),
    [
        ("for _ in items: pass", True),
        ("for _ in items: break", True),
        ("for _ in enumerate(each for each in items): pass", True),
        ("while next(items, None): pass", True),
        ("for _ in range(1):\n  while True:\n   if not next(items, None): break", True),
        ("[each for each in items]", False),
        ("while True: {each: 1 for each in items}; break", False),
        ("while len(items.answers) < 9: list(items)", False),
        ("sum(each for each in items)", False),
        ("next(items)", False),
        ("for _ in range(9): next(items)", False),
    ],
)
def test_only_a_loop_that_keeps_all_in_variables_can_resume(source, resumable):
    namespace, items = {}, Asking()
    exec(f"def main(items):\n {source}", namespace)
    namespace["main"](items)
    assert set(items.answers) == {resumable}


def test_a_look_at_the_stack_keeps_no_variable_of_the_script_alive():
    """A loop that the script has left ends only when its iterator is freed."""

    class Loader:
        def __iter__(self):
            return iter([InferredCallers().loops_at_once(caller_of())])

    def script():
        variable = Loader()
        for at_once in variable:
            assert at_once
        return weakref.ref(variable)

    gc.disable()
    try:
        assert script()() is None
    finally:
        gc.enable()
