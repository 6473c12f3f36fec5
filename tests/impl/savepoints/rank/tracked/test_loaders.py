"""Streams of real libraries, and loaders in wrappers, give the unmodified script's batches after faults."""

import importlib
import io
import itertools
import queue
import random
import sys
import tarfile
import threading
import types
from collections import deque
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from tests.impl.savepoints.rank.loading import scripts as s
from tests.impl.savepoints.rank.tracked.kit import (
    calm,
    disturbed,
    fail_once,
    outcome,
    parts,
    samples,
    untracked,
    update,
)

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")
PLACES = {(1, 2), (2, "head")}
WORKERS = {"num_workers": 2}
PERSISTENT = {"num_workers": 2, "persistent_workers": True}
LONG = [pytest.mark.long, pytest.mark.processes]


def as_it_is(loader):
    return loader


def epochs(track, fault, make, around=as_it_is, stop=None):
    model, optimizer, _ = parts()
    loader, seen = make(), []
    for epoch in track(model, optimizer, loader).range(3):
        fault(epoch, "head")
        for number, batch in enumerate(around(loader)):
            values = torch.as_tensor(batch["n"] if isinstance(batch, dict) else batch[0]).flatten().float()
            update(model, optimizer, (samples(8)[:][0] + values.mean() / 99, torch.ones(8, 1) * number))
            seen.append((number, values.tolist()))
            fault(epoch, number)
            if number == stop:
                break
        fault(epoch, "tail")
        if hasattr(stream := getattr(loader, "dataset", None), "set_epoch") and stream.info.description:
            stream.set_epoch(stream.epoch + 1)
    return outcome(model, seen=seen)


def check(make, *arguments, script=epochs, places=PLACES):
    result = disturbed(script, make, *arguments, fault=lambda *here: here in places and fail_once(*here))
    assert result == script(untracked, calm, make, *arguments)


# --- streams


def of_hugging_face(options, *, shuffled):
    datasets = pytest.importorskip("datasets", reason="datasets is not installed")
    stateful = pytest.importorskip("torchdata.stateful_dataloader", reason="torchdata is not installed")
    stream = datasets.Dataset.from_dict({"n": range(24)}).to_iterable_dataset(num_shards=4)
    if shuffled:
        stream = stream.shuffle(seed=1, buffer_size=8)
        stream.info.description = "the script counts its epochs"
    return stateful.StatefulDataLoader(stream, batch_size=4, **options)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(("shuffled", "options"), [(False, {}), (True, {}), (True, PERSISTENT)])
def test_a_stream_of_hugging_face_keeps_its_buffer_and_its_later_epochs(shuffled, options, warned):
    check(partial(of_hugging_face, options, shuffled=shuffled))
    assert warned() == []


def number_of(sample):
    return {"n": int(sample["cls"])}


@pytest.fixture
def pipeline(tmp_path):
    wds = pytest.importorskip("webdataset", reason="webdataset is not installed")
    for shard in range(2):
        with tarfile.open(tmp_path / f"{shard}.tar", "w") as tar:
            for number in range(10 + 20 * shard, 30 + 20 * shard):
                entry = tarfile.TarInfo(f"{number}.cls")
                entry.size = 2
                tar.addfile(entry, io.BytesIO(b"%d" % number))

    def make():
        shards = wds.SimpleShardList(f"{tmp_path}/{{0..1}}.tar"), wds.split_by_worker, wds.tarfile_to_samples()
        return wds.DataPipeline(*shards, wds.detshuffle(9, 9, seed=5), wds.map(number_of))

    return make


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize(
    ("kind", "options", "stop"), [("torch", {}, None), ("torch", PERSISTENT, 3), ("WebLoader", PERSISTENT, None)]
)
def test_a_stage_of_webdataset_counts_its_epochs_on(pipeline, kind, options, stop, warned):
    loader = getattr(sys.modules["webdataset"], kind, DataLoader)
    check(lambda: loader(pipeline(), batch_size=8, **options), as_it_is, stop)
    assert warned() == []


# --- wrappers


class Noisy(TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] + random.random(), index


def images(**options):
    data = Noisy(torch.arange(20.0).view(20, 1, 1, 1).repeat(1, 1, 3, 3))
    return DataLoader(data, 4, shuffle="sampler" not in options, **options)


class Wrapper:
    def __init__(self, loader):
        self.loader = loader


class OneAhead(Wrapper):
    def __iter__(self):
        held = None
        for batch in self.loader:
            if held is not None:
                yield held
            held = [batch[0] + torch.rand(())]
        yield held


class Mixing(Wrapper):
    """Each item depends on all batches before it, and on the passes so far."""

    passes = 0

    def __iter__(self):
        self.passes += 1
        mean = self.passes
        for number, batch in enumerate(self.loader):
            mean = (mean + batch[0]) / 2 + number + torch.rand(())
            yield [mean]


class TwoAhead(Wrapper):
    def __iter__(self):
        self.batches = iter(self.loader)
        self.held = deque(itertools.islice(self.batches, 2))
        return self

    def __next__(self):
        if not self.held:
            raise StopIteration
        self.held.extend(filter(None, [next(self.batches, None)]))
        return self.held.popleft()


class Threaded(Wrapper):
    def __iter__(self):
        self.queue = queue.Queue(2)
        threading.Thread(target=self.fill, args=[self.queue], daemon=True).start()
        return iter(self.queue.get, None)

    def fill(self, into):
        for batch in self.loader:
            into.put(batch)
        into.put(None)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options"), [(Mixing, {}), (Threaded, {}), pytest.param(TwoAhead, PERSISTENT, marks=LONG)]
)
@pytest.mark.usefixtures("inexact")
def test_a_prefetcher_of_the_script_is_tracked_as_it_is(kind, options, warned):
    """After a `break`, a fault between two passes would lose the state of persistent workers."""
    check(lambda: kind(images(**options)), as_it_is, 2 if options else None, places={(1, 2)} if options else PLACES)
    assert ["kept the iterator of its DataLoader" in each for each in warned()] == [True] * bool(options)


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_a_thread_that_draws_outside_of_its_loader_is_reported(warned):
    class Drawing(Threaded):
        def fill(self, into):
            for batch in self.loader:
                into.put([batch[0] + random.random()])
            into.put(None)

    disturbed(epochs, lambda: Drawing(images()), fault=lambda *here: here == (0, 2) and fail_once())
    assert ["draws random numbers outside of its DataLoader" in each for each in warned()] == [True]


class Endless(Wrapper):
    batches = None

    def __next__(self):
        while (batch := self.batches and next(self.batches, None)) is None:
            self.batches = iter(self.loader)
        return batch


@pytest.mark.slow
def test_so_is_one_on_which_the_script_calls_next(warned):
    def script(track, fault, make):
        model, optimizer, _ = parts()
        batches, seen = make(), []
        for step in track(model, optimizer, batches).range(14):
            seen.append(next(batches)[0].tolist())
            update(model, optimizer, samples(8)[:])
            fault(step)
        return outcome(model, seen=seen)

    check(lambda: Endless(images()), script=script, places={(2,), (12,)})
    assert warned() == []


@pytest.fixture
def timm_loader():
    """The real class. The rest of timm is not imported, because it needs a torchvision that is built for this torch."""
    folder = Path(sys.prefix, "timm", "timm")
    if not folder.exists():
        pytest.skip("timm is not installed: `make install` puts it into a new .venv")
    for name in ("timm", "timm.data", "timm.data.dataset", "timm.data.transforms_factory"):
        module = sys.modules[name] = types.ModuleType(name)
        module.__path__ = [str(folder.parent.joinpath(*name.split(".")))]
        module.IterableImageDataset = module.ImageDataset = module.create_transform = None
    kind = importlib.import_module("timm.data.loader").PrefetchLoader
    yield partial(kind, mean=[0], std=[1], channels=1, device=torch.device("cpu"), re_prob=0.7, re_mode="pixel")
    for name in [name for name in sys.modules if name.partition(".")[0] == "timm"]:
        del sys.modules[name]


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, pytest.param(WORKERS, marks=LONG)])
def test_the_prefetcher_of_timm_erases_the_same_pixels(timm_loader, options, warned):
    check(lambda: timm_loader(images(**options)), places={(1, 3), (2, 4)})
    assert warned() == []


def test_it_loads_only_its_last_batches_again(timm_loader):
    first, loader = (
        timm_loader(DataLoader(s.Plain(20), 4, collate_fn=lambda _: [torch.ones(4, 1, 3, 3)] * 2)) for _ in "12"
    )
    s.cursor_of(loader).begin(s.after(4, first))
    assert loader.loader.dataset.loaded == list(range(8, 20))


@pytest.mark.slow
def test_the_loader_of_fabric_sets_the_same_epochs(warned):
    fabric = pytest.importorskip("lightning.fabric", reason="lightning is not installed").Fabric(accelerator="cpu")
    check(lambda: fabric.setup_dataloaders(images(sampler=DistributedSampler(range(20), 1, 0))))
    assert warned() == []


def odd_ones(loader):
    for number, batch in enumerate(loader):
        if number % 2:
            yield batch


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    "around", [OneAhead, *(pytest.param(each, marks=pytest.mark.long) for each in (TwoAhead, odd_ones))]
)
def test_enumerate_counts_the_items_of_a_wrapper_around_a_tracked_loader(around, warned):
    check(images, around, places={(0, 1), (1, 4)})
    assert warned() == []
