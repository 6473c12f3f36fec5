"""Changes deep in large data. The reference is a deep copy that gets the same changes, and that nothing watches."""

import collections
import copy
import dataclasses
import gc
import os
import random
import resource
import threading
import types
import weakref
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints._internal.pytorch.tensor_impls import impl_layout
from coxless.savepoints.inferred_state.variables import baseline
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.inferred_state.variables.bulk import batches, copies, memory
from coxless.savepoints.inferred_state.variables.bulk.graph import Graph, Known
from tests.fuzz.reach import reached, reaches


@dataclasses.dataclass(slots=True)
class Slotted:
    first: object
    second: object


class Sample:
    def __init__(self, first, second):
        self.first, self.second = first, second


HOLDERS = {
    "list": lambda *parts: [*parts],
    "long list": lambda *parts: [*parts, *range(1000, 1008)],
    "tuple": lambda *parts: parts,
    "dict": lambda first, second: {"first": first, "second": second},
    "numbered": lambda *parts: dict(enumerate(parts)),
    "ordered": lambda *parts: collections.OrderedDict(enumerate(parts)),
    "deque": lambda *parts: collections.deque(parts),
    "object": Sample,
    "slots": Slotted,
}
LEAVES = {
    "number": lambda number: number + 0.5,
    "empty": lambda _: [],
    "numbers": lambda number: [number + 0.5, 1],
    "set": lambda number: {number},
    "tensor": lambda number: torch.arange(3 + number % 3) + number,
    "strided": lambda number: torch.full((2, 3), number).t(),
    "array": lambda number: np.full(3, number),
}
shapes = st.recursive(
    st.sampled_from([*LEAVES, "shared"]),
    lambda inner: st.tuples(st.sampled_from([*HOLDERS]), inner, inner),
    max_leaves=5,
)
ROWS, EDITS = 12, ("add", "replace", "remove", "swap")
edits = st.tuples(st.integers(0, 400), st.sampled_from(EDITS))


def built(shape, number, shared):
    if type(shape) is str:
        return shared if shape == "shared" else LEAVES[shape](number)
    return HOLDERS[shape[0]](*(built(each, number, shared) for each in shape[1:]))


def dataset(shape):
    shared = [[0.5], [1.5]]
    rows = [{"id": number, "value": built(shape, number, shared)} for number in range(ROWS)]
    by_image = {number: rows[number : number + 2] for number in range(ROWS)}
    return types.SimpleNamespace(rows=rows, by_id=dict(enumerate(rows)), by_image=by_image)


def parts(value):
    if isinstance(value, Sample | Slotted | types.SimpleNamespace):
        return {name: getattr(value, name) for name in getattr(value, "__slots__", None) or vars(value)}
    return dict(enumerate(value)) if isinstance(value, list | tuple | collections.deque) else value


def described(value, seen):
    """With types, order, and which objects are one. `seen` gets the mutable ones."""
    if id(value) in seen:
        return "as", list(seen).index(id(value))
    if not isinstance(value, int | float | tuple):
        seen[id(value)] = value
    if isinstance(inner := parts(value), dict):
        return type(value), [(key, described(each, seen)) for key, each in inner.items()]
    return type(value), sorted(value) if type(value) is set else getattr(value, "tolist", lambda: value)()


def edit(data, number, how):
    described((*data.rows, *data.by_image.values()), seen := {})
    target = list(seen.values())[number % len(seen)]
    reached(type(target).__name__)
    if isinstance(target, torch.Tensor | np.ndarray):
        np.asarray(target)[-1] += 1  # torch does not count this write
    elif type(target) is set:
        target.add(-number)
    elif not (old := dict(parts(target))) or (how == "add" and hasattr(target, "append")):
        target.update(new=1) if isinstance(target, dict) else target.append([number])
    else:
        first, last, put = next(iter(old)), [*old][-1], getattr(target, "__setitem__", partial(setattr, target))
        if how == "remove" and hasattr(target, "__delitem__"):
            del target[first]
        elif how == "swap":
            put(first, old[last]), put(last, old[first])
        else:
            put(last, [number] if how == "replace" else True)  # which equals 1


@pytest.fixture(params=["GIL", "no GIL"])
def small_batches(request, monkeypatch):
    """A dozen rows count as large data, and fill several batches."""
    for owner, name in ((baseline, "_BULK"), (batches, "_BATCH"), (batches, "_TENSORS"), (memory, "_UNDER_THE_GIL")):
        monkeypatch.setattr(owner, name, 5)
    monkeypatch.setattr(memory, "LONGEST_LIST", 8)
    monkeypatch.setattr(batches, "_factors", batches._factors.__wrapped__)
    monkeypatch.setattr(memory, "READS_LISTS", memory.READS_LISTS and request.param != "no GIL")


def watch(data):
    return Attributes({"data": data}, warn=lambda text, *words: pytest.fail(text % words))


EACH_KIND = (
    "long list",
    ("deque", ("ordered", "set", "array"), ("tuple", "shared", "empty")),
    ("object", ("slots", "tensor", "strided"), ("numbered", "numbers", "number")),
)


@pytest.mark.long_after_first
@pytest.mark.slow
def test_any_change_in_large_data_survives_two_resumes(small_batches):
    @reaches("list", "dict", "OrderedDict", "deque", "set", "Sample", "Slotted", "Tensor", "ndarray")
    @settings(max_examples=settings().max_examples // 2)
    @given(shapes, st.lists(st.lists(edits, max_size=3), min_size=2, max_size=2))
    @example(EACH_KIND, [[(number, "add") for number in range(170, 0, -14)], [(9, "swap"), (40, "remove")]])
    @example("shared", [[(0, "replace")], [(3, "swap")]])
    @example("numbers", [[(2 * ROWS, "swap")], [(1, "add")]])
    def check(shape, lives):
        data = dataset(shape)
        reference, watcher = copy.deepcopy(data), watch(data)
        assert len(watcher.carrier.baseline.bulk) == 3
        for life in lives:
            for each in life:
                watcher.state_dict()
                edit(data, *each), edit(reference, *each)
            saved = unpack(*pack(watcher.state_dict()))
            watcher = watch(data := dataset(shape))
            for _ in range(2):  # as at the start of a loop, and at the resume point
                watcher.load_state_dict(saved)
                assert described(data, {}) == described(reference, {})

    check()


def reordered(data, way):
    """Changes each container in the order or the number of its rows."""
    rows, table = data["rows"], data["table"]
    for each in (rows, data["names"]):
        random.Random(way).shuffle(each)
    data["sorted"] = [*sorted(rows, key=str), [0.5]]
    data["mixed"] = [each for row in rows for each in (row, 1)]
    rows.pop(100), rows.insert(7, {"new": [way]}), rows[9].update(changed=way)
    table.move_to_end(next(iter(table))), table.update({way: [way]})
    data["buffer"].append([way])
    data["names"][:4] = float("inf"), None, True, "\ud800"


@pytest.mark.slow
def test_rows_in_another_order_survive_two_resumes_and_are_not_written_one_by_one():
    def make():
        numbers = range(8192)
        rows, table = [{"id": [each]} for each in numbers], collections.OrderedDict((each, [each]) for each in numbers)
        buffer = collections.deque(([each] for each in numbers), 8192)
        return {"rows": rows, "table": table, "buffer": buffer, "names": [*map(str, numbers)]}

    reference, watcher = make(), watch(data := make())
    for way in ("first", "second"):
        reordered(data, way), reordered(reference, way)
        saved = unpack(*pack(watcher.state_dict()))
        watcher = watch(data := make())
        watcher.load_state_dict(saved)
        assert data == reference
        assert len({*map(id, data["sorted"])} - {*map(id, data["rows"])}) == 2  # the popped row, and its own last one
        assert data["mixed"][-2] is data["rows"][-1]
    del data["mixed"]
    assert len(pack(watcher.state_dict())[0]) < 8192


def changed_by(change, rows):
    graph = Graph(rows, Known(()))
    assert graph.changed(object()) == []
    change(rows)
    return graph.changed(object())


def twice(numbers):
    numbers[-1] = None
    numbers[-1] = len(numbers) + 0.25  # would get the address of the old number, if that was freed


def linked(length):
    return [linked(length - 1)] if length else []


def end_of(chain):
    return end_of(chain[0]) if chain else chain


def set_data(how):
    return lambda tensor: setattr(tensor, "data", how(tensor.data))


def square():
    return torch.arange(4.0).view(2, 2).clone()


CHANGES = {
    "a reused address": (lambda: np.ones(3).tolist(), twice),
    "the same in a long list": (lambda: [0] * 2100 + np.ones(1).tolist(), twice),
    "a cleared list": (lambda: [1, 2], list.clear),
    "another key": (lambda: {"a": 1}, lambda row: row.update(b=row.pop("a"))),
    "a key that changes": (lambda: {Sample(1, 2): 1}, lambda row: setattr(next(iter(row)), "first", 3)),
    "another order": (lambda: collections.OrderedDict(a=1, b=1), lambda row: row.move_to_end("a")),
    "another namespace": (lambda: Sample(1, 2), lambda row: setattr(row, "__dict__", {})),
    "the end of a chain": (lambda: linked(20), lambda row: end_of(row).append(1)),
    "the last byte": (lambda: torch.zeros(1500, dtype=torch.uint8), lambda row: row.data[-1].add_(1)),
    "the shape of an array": (lambda: np.zeros(4), lambda row: row.resize((2, 2), refcheck=False)),
    "a shape": (square, set_data(torch.flatten)),
    "strides": (square, set_data(torch.t)),
    "a dtype": (square, set_data(lambda data: data.view(torch.int32))),
    "a storage": (square, set_data(torch.neg)),
    "a swap": (square, lambda row: torch.utils.swap_tensors(row, -square())),
    "six dimensions": (lambda: square().view(1, 1, 1, 1, 2, 2), set_data(lambda data: data.mT)),
    "a freed storage": (square, lambda row: row.untyped_storage().resize_(0)),
}


@pytest.mark.parametrize(("make", "change"), CHANGES.values(), ids=CHANGES)
def test_a_change_is_found_in_its_item_and_in_no_other(make, change):
    assert changed_by(lambda rows: change(rows[517]), [make() for _ in range(600)]) == [517]


def test_another_graph_of_the_same_rows_follows_the_routes_to_all_their_objects():
    described(tuple(rows := dataset(EACH_KIND).rows), seen := {})
    routes = Graph(rows, Known(())).routes(np.array([*seen]))
    assert {key: id(each) for key, each in Graph(rows, Known(())).follow(routes).items()} == {n: n for n in seen}


def test_numbers_that_have_only_moved_are_no_change():
    assert impl_layout() is not None, "this torch has another layout, so small tensors are compared one by one"
    rows = [square(), square(), torch.empty(0), square().to_sparse()]
    assert changed_by(lambda rows: rows[1].share_memory_(), rows[:3]) == []
    assert changed_by(lambda rows: (rows[0].share_memory_(), rows[3].mul_(2)), rows) == [3]


def test_immutable_items_are_not_kept_and_shared_ones_once():
    rows = [{"box": [number]} for number in range(100)]
    first = Graph(rows, Known(()))
    index = Graph(rows[::-1], Known(()), [first])
    assert (first.size, index.size, Graph([(str(each), (each,)) for each in range(9)], Known(())).size) == (200, 0, 0)
    rows[0]["box"].clear()
    assert index.changed(object()) == [99]


@pytest.mark.parametrize("make", [list, dict.fromkeys, collections.OrderedDict.fromkeys])
def test_loops_share_the_copy_of_a_container_until_it_changes(make):
    container = make(range(1000))
    container[999] = 1
    first = copies.ShallowCopy.of(container)
    assert copies.ShallowCopy.of(container) is first
    container[999] = True
    assert not first.is_current() and copies.ShallowCopy.of(container).items[-1] is True


def test_a_cycle_through_the_data_is_collected():
    owner = Sample(None, None)
    owner.first, alive = Graph([[owner], {"owner": owner}], Known(())), weakref.ref(owner)
    del owner
    gc.collect()
    assert alive() is None


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_comparison_of_lists_copies_none_of_the_pages_that_a_forked_worker_shares():
    def faults_of(call):
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        call()
        return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before

    rows = np.ones((30_000, 16)).tolist()
    graph = Graph(rows, Known(()))
    if not (worker := os.fork()):
        os._exit(0)  # The first write to each page still faults.
    os.waitpid(worker, 0)
    assert faults_of(lambda: graph.changed(object())) < faults_of(lambda: [sum(row) for row in rows]) / 5


def test_a_thread_may_resize_the_lists_while_they_are_compared():
    def resize():
        while not done.is_set():
            for row in rows[::2]:
                row.clear()
                row += [0] * 2000

    rows, done = [[0] * 2000 for _ in range(40)], threading.Event()
    (thread := threading.Thread(target=resize)).start()
    try:
        graph = Graph(rows, Known(()))
        rows[7][0] = 1
        assert all([each for each in graph.changed(object()) if each % 2] == [7] for _ in range(20))
    finally:
        done.set()
        thread.join()
