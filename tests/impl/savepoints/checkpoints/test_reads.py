"""A launcher reads slots and checkpoints in pieces, and maps none. A rank maps them read-only."""

import errno
import io
import mmap
import os
import tracemalloc
import warnings
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from coxless.savepoints import slots
from coxless.savepoints._internal.pytorch.streamed_save import Streamed, save
from coxless.savepoints.checkpoints import Folder, Saved, stored_slots
from coxless.savepoints.images import Image, MappedImage
from coxless.savepoints.messages import memory_file
from coxless.storage import files
from tests.impl.savepoints.checkpoints.common import allocate, assert_same, committed, export, newest, nothing, peer
from tests.impl.savepoints.with_base import slot_with_base


def permissions_at(address):
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(each, 16) for each in line.split()[0].split("-"))
        if start <= address < end:
            return line.split()[1]
    return None


def test_a_streamed_file_is_that_of_torch_save_but_for_its_id():
    tied = torch.rand(3, 5)
    state = {f"layer{number}": torch.rand(number + 1) for number in range(11)} | {
        "embedding": tied,
        "empty": torch.empty(0, 3),
        "head": tied,
        "filter": torch.rand(2, 3, 4, 5).to(torch.bfloat16, memory_format=torch.channels_last),
        "count": torch.tensor(3),
    }
    streamed, ours, theirs = {id(each): Streamed.of(each) for each in state.values()}, io.BytesIO(), io.BytesIO()
    offsets = save({key: streamed[id(each)] for key, each in state.items()}, ours.write)
    torch.save(state, theirs)

    def records(file):
        listed = zipfile.ZipFile(file).infolist()
        return [(each.filename, each.header_offset, "_id" in each.filename or each.CRC) for each in listed]

    assert records(ours) == records(theirs) and zipfile.ZipFile(ours).testzip() is None
    end = next(offset for name, offset, _ in records(ours) if name.endswith("serialization_id"))
    assert ours.getvalue()[:end] == theirs.getvalue()[:end]
    assert ours.getvalue()[offsets[11] :].startswith(tied.numpy().tobytes())
    assert_same(torch.load(io.BytesIO(ours.getvalue()), weights_only=True), state)


def test_a_tensor_that_gives_too_few_bytes_is_an_error():
    with pytest.raises(ValueError, match="of 8 bytes has given 7"):
        save(Streamed(torch.float32, [2], [1], lambda: [memoryview(bytes(7))]), len)


@pytest.mark.parametrize("kind", ["plain", "frozen", "final"])
def test_a_write_and_a_resume_map_no_file_and_hold_only_pieces(kind, slot, folder, monkeypatch):
    weights = {"large": torch.rand(1 << 20), "adapter": torch.rand(5)}
    final = kind == "final"
    image = slot(1, 0, weights) if kind == "plain" else slot_with_base(1, 0, weights, final=final)
    export(folder, [image], step=1)  # so that its imports are not counted
    monkeypatch.setattr(mmap, "mmap", mapped := Mock(wraps=mmap.mmap))
    monkeypatch.setattr(files, "PIECE_BYTES", 64 << 10)
    tracemalloc.start()
    try:
        location = export(folder, [image], step=2)
        _, (descriptor,) = newest(Folder(folder.path, "next"))
        resumed = Image.of_file(descriptor, 1, lambda base: folder.open_base(base, allocate, nothing))
        assert resumed.index == image.index
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert {call.args[0] for call in mapped.call_args_list} <= {-1} and peak < weights["large"].nbytes / 4
    if kind != "frozen":
        assert_same(torch.load(location / "model.pt", weights_only=True), weights)


def test_a_failed_read_of_the_folder_fails_the_write_and_a_later_one_commits(slot, folder, monkeypatch):
    weights, read_range = {"w": torch.rand(5000)}, stored_slots.read_range

    def failing(path, start, end):
        if start == slots.DATA:
            raise OSError(errno.EIO, "Input/output error")
        return read_range(path, start, end)

    monkeypatch.setattr(stored_slots, "read_range", failing)
    with pytest.raises(OSError, match="Input/output"):
        export(folder, [slot(1, 0, weights)])
    monkeypatch.setattr(stored_slots, "read_range", read_range)
    location = committed(peer(folder), Saved(1, 1, 1, 1))
    assert_same(torch.load(Path(location, "model.pt"), weights_only=True), weights)


def test_a_file_that_shrinks_under_a_launcher_is_an_error(slot, tmp_path):
    image = slot(1, 0, {"w": torch.rand(5000)})
    (tmp_path / "slot").write_bytes(image.read(0, image.size))
    stored = stored_slots.StoredSlot(tmp_path / "slot", image.size, 1)
    assert image.tensor("/w").equal(stored.tensor("/w"))
    os.ftruncate(image.extents[0].file.descriptor, slots.DATA)  # a mapping would answer with SIGBUS
    os.truncate(tmp_path / "slot", slots.DATA)
    for each in (image, stored):
        with pytest.raises(OSError, match="has ended"):
            each.tensor("/w")


def test_a_rank_reads_a_slot_beyond_its_memory_through_a_read_only_mapping():
    size = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE * 4  # sparse
    os.ftruncate(descriptor := memory_file("slot"), size)
    stored = slots.Stored("w", "uint8", [size - (1 << 20)], [1], "cpu", 0, slots.DATA)
    with mmap.mmap(descriptor, 0) as memory:
        memory[slots.DATA] = 7
        slots.seal(memory, 1, size - 4096, slots.Index("", {"w": stored}, {}).encoded())
    before = torch.is_warn_always_enabled()
    torch.set_warn_always(True)
    try:
        with warnings.catch_warnings(action="error"):
            tensor = MappedImage.of_file(descriptor, 1).tensor("w")
    finally:
        torch.set_warn_always(before)
    assert tensor[:2].tolist() == [7, 0] and permissions_at(tensor.data_ptr()) == "r--s"
