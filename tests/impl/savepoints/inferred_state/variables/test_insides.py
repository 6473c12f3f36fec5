"""Changes within modules, datasets, bulk data and the objects of libraries. The reference is the plain function."""

import array
import asyncio
import contextvars
import copy
import decimal
import functools
import itertools
import logging
import multiprocessing
import os
import queue
import re
import sys
import threading
import types
import typing
import weakref
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.weak import WeakTensorKeyDictionary

from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints._internal.pytorch.switches import switches
from coxless.savepoints.inferred_state.variables import checksums
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.rank import session
from tests.impl.savepoints.inferred_state.variables.replay import Entry, Plain, failed
from tests.impl.savepoints.inferred_state.variables.test_carried import assert_resumes

LIBRARY = """
import functools, logging, os, threading
calls = 0

class Keeper:
    def __init__(self, model):
        self.model, self.best, self.files = model, None, []
        self.lock, self.logger = threading.Lock(), logging.getLogger()

    def offer(self, epoch, score):
        self.files.append((f"{epoch}.pt", score))
        if self.best is None or score > self.best[1]:
            self.best = epoch, score

def count():
    global calls
    calls += 1
    return calls

@functools.cache
def compiled(shape):
    os.environ["KEEPING_FOLDER"] = "/kernels"
    return shape
"""


@pytest.fixture
def installed(monkeypatch):
    """Imports the library anew, as a new process does."""

    def load():
        module = types.ModuleType("keeping")
        module.__file__ = "/site-packages/keeping.py"
        monkeypatch.setitem(sys.modules, "keeping", module)
        exec(LIBRARY, vars(module))
        return module

    return load


def test_an_installed_library_keeps_its_best_score_and_its_globals(installed):
    def main(entry):
        library, model = installed(), nn.Linear(1, 1)
        entry.track(model)
        keeper, count, numbers = library.Keeper(model), library.count, []
        for epoch in entry.range(4):
            keeper.offer(epoch, [0.5, 0.9, 0.6, 0.7][epoch])
            numbers.append(count())
        return keeper.best, keeper.files, numbers

    assert_resumes(main)


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.counts, self.table, self.plain = [0] * 1000, np.zeros(200_000), torch.zeros(2000)
        self._calls, self.config = 0, types.SimpleNamespace(rates={"drop": [0.5]})

    def forward(self, label):
        self.counts[label] += 1
        self.table[label] += 2
        self.plain.data[label] += 3
        self._calls += 1
        self.config.rates["drop"][0] /= 2
        self.last = torch.full((300,), label)


def within_a_tracked_module(entry):
    model = nn.Sequential(Counting(), nn.ReLU())
    entry.track(model)
    for step in entry.range(3):
        model[0](300 * step + 1)
        if step == 0:
            model[1] = nn.LeakyReLU(0.3)
    layer = model[0]
    numbers = [each.nonzero()[0].tolist() for each in (layer.table, layer.plain.numpy())]
    return layer.counts, numbers, layer._calls, layer.config, layer.last.tolist(), repr(model[1])


class Doubling(nn.Sequential):
    ready = False

    def forward(self, x):
        if not self.ready:  # Carried without the hook, this flag would be wrong.
            self[0].register_forward_hook(lambda _, inputs, output: 2 * output)
            self.ready = True
        return self[0](x)


def a_hook_that_is_registered_on_demand(entry):
    model, total = Doubling(nn.Identity()), 0
    entry.track(model)
    for step in entry.range(3):
        total += model(step)
    return total


class Warming(torch.optim.SGD):
    warmth = 0


def beside_the_state_of_tracked_objects(entry):
    model = nn.Linear(1, 1)
    optimizer = Warming(model.parameters())
    entry.track(model, optimizer)
    for step in entry.range(3):
        optimizer.warmth += 1
        model.weight.marks = [*getattr(model.weight, "marks", ()), step]
    return optimizer.warmth, model.weight.marks


def untracked_modules_and_parameters(entry):
    torch.manual_seed(0)
    average, scaler = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)), torch.amp.GradScaler("cpu", growth_interval=2)
    free, weight = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], lr=0.0)
    for step in entry.range(4):
        average[0].weight.data.mul_(0.5)
        average.train(step < 2)(torch.eye(2) * step)
        (free * step).sum().backward()
        scaler.scale(weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    state = [each.tolist() for each in average.state_dict().values()]
    return state, average.training, free.grad.tolist(), scaler.get_scale()


def a_copy_of_a_module_with_other_settings(entry):
    model = nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.1))
    entry.track(model)
    for step in entry.range(3):
        if step == 0:
            teacher = copy.deepcopy(model).requires_grad_(False)
            teacher[1].p = 0.4
    return teacher[1].p, teacher[0].weight.requires_grad


class Row:
    def __init__(self, owner):
        self.owner, self.seen, self.weights = owner, 0, np.zeros(2)


def bulk_data(entry):
    owner = types.SimpleNamespace(steps=0)
    rows, objects = [{"tags": [number]} for number in range(5000)], [Row(owner) for _ in range(4200)]
    first, best = rows[0], None
    for step in entry.range(3):
        rows[step + 1]["tags"].append(step)
        rows.append({"tags": []})
        rows[-1 - step]["tags"].append("late")
        objects[step].seen += 1
        objects[7].weights += 1
        objects[step].owner.steps += 1
        best = best or rows[9]
        best["age"] = step
        if step == 1:
            objects.reverse()
    own = [(each.seen, each.weights[0], each.owner is owner) for each in objects]
    return rows, first is rows[0], own, owner.steps


def arrays_of_other_types(entry):
    names, records = np.full(300_000, "a"), np.zeros(200_000, dtype=[("seen", "i4"), ("loss", "f4")])
    shared = multiprocessing.Value("i", 0)
    for step in entry.range(3):
        names[step], records["seen"][step] = "b", step + 1
        shared.value += 1
    return names[:4].tolist(), records[:4].tolist(), shared.value


class Prefetcher:
    def __init__(self, items):
        self.items, self.ahead = iter(items), None

    def __iter__(self):
        return self

    def __next__(self):
        while True:
            batch = self.ahead
            self.ahead = [next(self.items)]
            if batch is not None:
                return batch


def an_iterator_that_is_one_batch_ahead(entry):
    seen, items = [], entry.range(5)
    entry.track(items)
    for batch in Prefetcher(items):
        seen += batch
    return seen


KEPT = []


def keyed_by_addresses(entry):
    model, loose = nn.Sequential(nn.BatchNorm1d(2)), nn.Parameter(torch.ones(1))
    KEPT.append((model, loose))  # Else the next entry may get the same addresses.
    entry.track(model, loose)
    things = [model, model[0], model[0].weight, model[0].running_mean, loose]
    filled, empty, pairs, seen = {id(each): torch.zeros(1) for each in things}, {}, {}, set()
    made = last = None
    for step in entry.range(3):
        for each in things:
            filled[id(each)] += 1
            empty[id(each)] = empty.get(id(each), 0) + (id(each) in seen) + (last == id(model))
            pairs.setdefault((id(each), "m"), []).append(step)
            seen.add(id(each))
        made, last = made or {id(model[0].bias): 0}, id(model)
        made[id(model[0].bias)] += 1
    return [[*each.values()] for each in (filled, empty, pairs, made)], len(seen)


class Local(threading.local):
    count = 0


def weak_containers_and_variables_of_the_thread(entry):
    model = nn.Linear(1, 1)
    entry.track(model)
    by_key, by_value, members = weakref.WeakKeyDictionary({model: []}), weakref.WeakValueDictionary(), weakref.WeakSet()
    by_tensor, plain, own, made = WeakTensorKeyDictionary(), threading.local(), Local(), None
    number, items = contextvars.ContextVar("number"), contextvars.ContextVar("items", default=[])  # noqa: B039
    for step in entry.range(3):
        by_key[model].append(len(members))
        by_value[step], by_tensor[model.bias] = model, by_tensor.get(model.bias, 0) + 1
        members.add(model)
        plain.count, own.count = getattr(plain, "count", 0) + 1, own.count + 1
        number.set(number.get(0) + 1)
        items.get().append(step)
        made = made or (weakref.WeakKeyDictionary({model: 0}), Local())
        made[0][model] += 1
        made[1].count += 1
    weak = by_key[model], list(by_value), by_tensor[model.bias], made[0][model]
    return weak, plain.count, own.count, made[1].count, number.get(), items.get()


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [
        *(keyed_by_addresses, weak_containers_and_variables_of_the_thread),
        a_hook_that_is_registered_on_demand,
        *(within_a_tracked_module, untracked_modules_and_parameters, a_copy_of_a_module_with_other_settings),
        *(beside_the_state_of_tracked_objects, bulk_data, arrays_of_other_types, an_iterator_that_is_one_batch_ahead),
    ],
)
def test_a_loop_that_is_resumed_gives_what_it_gives_undisturbed(function):
    assert_resumes(function)


def named(warnings):
    return sorted(re.findall(r"`([^`]+)` \(", " ".join(warnings)))


BODY = """
for step in entry.range(3):
    globals()[f"made{step}"] = [step]
    globals()["old"].append(step)
    setattr(settings, "rate", settings.rate / 2)
    exec("count += 1", globals())
"""


@pytest.mark.parametrize("source", [BODY, f"def main():{BODY.replace(chr(10), chr(10) + '  ')}\nmain()"])
def test_globals_with_computed_names_are_carried(source):
    def main(entry):
        settings = types.ModuleType("settings")
        settings.rate = 1.0
        exec(source, made := {"__name__": "__main__", "entry": entry, "settings": settings, "old": [], "count": 0})
        return [made.get(name) for name in ("made0", "made2", "old", "count")], settings.rate

    assert_resumes(main)


def test_a_dictionary_keyed_by_the_ids_of_unknown_objects_is_named_before_any_fault():
    def main(entry):
        counts, objects = {}, []
        for _ in entry.range(2):
            objects.append([])
            counts[id(objects[-1])] = 1

    main(entry := Entry())
    assert named(entry.warnings) == ["counts"] and "keyed by id()" in entry.warnings[0]


def test_a_dictionary_keyed_by_the_memory_of_weights_is_named_wherever_malloc_has_put_them():
    def main(entry):
        model, counts, by_step = nn.Linear(1, 1), {}, {}
        entry.track(model)
        for step in entry.range(2):
            counts[model.bias.data_ptr()] = by_step[step << 26] = step

    main(entry := Entry())
    assert named(entry.warnings) == ["counts"] and "data_ptr()" in entry.warnings[0]


@pytest.mark.parametrize(
    "change",
    [
        "torch.set_float32_matmul_precision('medium')",
        "torch.backends.cuda.matmul.allow_tf32 = True; torch.backends.cudnn.allow_tf32 = False",
        "torch.backends.cudnn.benchmark = torch.backends.cudnn.deterministic = True",
        "torch.use_deterministic_algorithms(True, warn_only=True); torch.autograd.set_detect_anomaly(True)",
        "torch.set_default_dtype(torch.float64); torch.backends.cuda.enable_flash_sdp(False)",
        "torch.backends.cudnn.conv.fp32_precision = 'ieee'",
    ],
)
def test_the_switches_of_torch_that_have_changed_are_carried_and_taken_back(change):
    def values():
        return {name: each.value for name, each in switches().items()}

    first, attributes = values(), Attributes(switches(), warn=pytest.fail)
    unchanged = attributes.state_dict()
    try:
        exec(change)
        changed, tree = values(), unpack(*pack(attributes.state_dict()))
    finally:
        attributes.load_state_dict(unchanged)
    assert values() == first != changed
    assert set(tree["changes"]) == {name for name in first if first[name] != changed[name]}
    attributes = Attributes(switches(), warn=pytest.fail)
    try:
        attributes.load_state_dict(tree)
        assert values() == changed
    finally:
        attributes.load_state_dict(unchanged)


def test_a_process_names_each_thing_once_with_the_advice_that_fits(caplog, monkeypatch):
    def main(entry):
        entry.warn, total, numbers = session.warn_once, decimal.Decimal(0), array.array("i")
        for _ in entry.range(2):
            for step in entry.range(2):
                total += step
                numbers.append(step)

    monkeypatch.setattr(session, "_said", set())
    main(Entry())
    assert named(caplog.messages) == ["numbers", "total"]
    assert "(an array that changes)" in caplog.text and "loader" not in caplog.text and "log file" not in caplog.text


class Lazy:
    def __init__(self):
        self.loaded, self.cache, self.noise = None, None, 0

    def get(self):
        if self.loaded is None:  # Carried without its cache, this number would be wrong.
            self.loaded, self.cache = 1, lambda: self.noise
        return self.cache()


def test_what_changes_and_cannot_be_carried_is_named_and_what_stays_is_not(tmp_path):
    def natives():
        sparse, objects = torch.eye(2).to_sparse(), np.array([None, 1])
        return types.SimpleNamespace(data=bytearray(2), sparse=sparse, objects=objects, waiting=queue.Queue())

    def main(entry):
        written, kept, lazy, model = natives(), natives(), Lazy(), nn.Module()
        model.numbers, model.unused, model.lock = itertools.count(), itertools.count(), None
        for step in entry.range(3):
            written.data[0] += 1
            written.sparse.mul_(2)
            written.objects[0] = step
            written.waiting.put(next(model.numbers))
            model.lock, model.logger = threading.Lock(), logging.getLogger(str(step))
            model.register_forward_hook(lambda *_: None)
            lazy.noise += 1 + lazy.get()
        return lazy.noise, len(kept.data)

    assert main(entry := Entry()) == main(Entry(failed(main, 2).savepoint)) == main(Plain())
    changed = ["written.data", "written.objects", "written.sparse", "written.waiting"]
    assert named(entry.warnings) == ["lazy.cache", "lazy.loaded", "model", "model.numbers", *changed]


@pytest.mark.parametrize("cached", [functools.cache, functools.lru_cache(maxsize=2)], ids=["unbounded", "bounded"])
def test_a_functools_cache_of_the_script_is_named_if_the_loop_calls_it(cached, installed, monkeypatch):
    def main(entry):
        noise, meter, unused, square = map(
            cached, [lambda size: torch.rand(size), lambda: [], lambda: 0, lambda each: each**2]
        )
        square.not_carried, compiled = ("cache",), installed().compiled
        meter().append(0)
        for step in entry.range(3):
            meter().append(square(step) + len(noise(compiled(2))) if step < 3 else unused())

    monkeypatch.setenv("KEEPING_FOLDER", "")
    main(entry := Entry())
    assert named(entry.warnings) == ["meter", "noise"]


PHASE = "TEST_PHASE"


def test_an_environment_variable_is_named_if_the_script_spells_it_and_the_loop_changes_it(installed, monkeypatch):
    def put(name, value):
        os.environ[name] = value

    def main(entry):
        compiled = installed().compiled
        for step in entry.range(3):
            os.environ[PHASE] = os.environ["TEST_READ"] + str(compiled(step))
            os.environ.update(test_keyword="new")
            os.environ.pop("TEST_GONE", None)
            put("TEST_HANDED_ON", "new")

    for name in (PHASE, "TEST_READ", "test_keyword", "TEST_GONE", "TEST_HANDED_ON", "KEEPING_FOLDER"):
        monkeypatch.setenv(name, "old")
    main(entry := Entry())
    changed = ["TEST_GONE", "TEST_HANDED_ON", "TEST_PHASE", "test_keyword"]
    assert named(entry.warnings) == [f"os.environ[{name!r}]" for name in changed]


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "most", "warns"), [("r+", 1 << 30, False), ("c", 1, False), ("r+", 1, True)])
def test_a_mapped_file_is_carried_or_named(mode, most, warns, tmp_path, monkeypatch):
    def main(entry):
        (tmp_path / "file").write_bytes(bytes(2 << 20))
        mapped, data = np.memmap(tmp_path / "file", mode=mode), np.memmap(tmp_path / "file", mode="r")
        for step in entry.range(3):
            mapped[step] = step + 1
        return mapped[:4].tolist(), len(data)

    monkeypatch.setattr(checksums, "MAPPED_BYTES", most)
    main(entry := Entry())
    assert named(entry.warnings) == ["mapped"] * warns
    assert warns or main(Entry(failed(main, 2).savepoint)) == main(Plain())


def test_two_objects_with_one_path_are_told_apart():
    def made():
        inner, other = types.SimpleNamespace(step=0), types.SimpleNamespace(step=0)
        return inner, other, Attributes({"a": types.SimpleNamespace(b=inner), "a.b": other})

    (inner, _, attributes), (restored, other, later) = made(), made()
    inner.step = 1
    later.load_state_dict(attributes.state_dict())
    assert (restored.step, other.step) == (1, 0)


def test_attributes_carry_the_changes_of_their_roots_and_take_back_all_others():
    def made():
        trainer = types.SimpleNamespace(own=0, stock=0, state={"step": 0}, began=0, skipped=0, not_carried=("skipped",))
        trainer.callback = types.SimpleNamespace(trainer=trainer, losses=[], average=torch.zeros(300_000))
        left_alone = [trainer.state, Without(trainer, ["stock"])]
        return trainer, Attributes({"trainer": trainer}, left_alone=left_alone, warn=pytest.fail)

    first, attributes = made()
    first.own = first.stock = first.skipped = first.state["step"] = 1
    first.callback.losses.append(0.5)
    first.callback.average.data += 2
    second, restored = made()
    second.began = 1
    restored.load_state_dict(unpack(*pack(attributes.state_dict())))
    assert (second.own, second.stock, second.skipped, second.state, second.began) == (1, 0, 0, {"step": 0}, 0)
    assert (second.callback.losses, second.callback.average.mean()) == ([0.5], 2)


@pytest.mark.parametrize("make", [lambda: typing.TypeVar("T"), lambda: asyncio.Future(loop=Mock())])
def test_an_object_that_hides_its_dict_does_not_keep_its_owner_from_being_carried(make):
    owner = types.SimpleNamespace(hidden=make(), count=1)
    attributes = Attributes({"owner": owner})
    owner.count = 2
    saved, owner.count = attributes.state_dict(), 3
    attributes.load_state_dict(saved)
    assert owner.count == 2


def test_an_empty_slot_is_read_past_the_getattr_of_its_class():
    class Listeners:
        __slots__ = ("count", "lazy")

        def __getattr__(self, name):
            raise TypeError(f"{name} cannot be made")

    listeners = Listeners()
    listeners.count = 1
    attributes = Attributes({"listeners": listeners})
    listeners.count = 2
    saved, listeners.count = attributes.state_dict(), 3
    attributes.load_state_dict(saved)
    assert listeners.count == 2
