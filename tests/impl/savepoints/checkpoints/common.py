"""What the tests of checkpoints do with a folder."""

import os
from pathlib import Path

import torch

from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.images import Image
from coxless.savepoints.messages import memory_file
from coxless.savepoints.slots import tensor_of

BOTH, FIRST, SECOND = range(2), range(1), range(1, 2)


class CancelledError(Exception):
    pass


def nothing():
    pass


def allocate(size):
    descriptor = memory_file("downloaded")
    os.ftruncate(descriptor, size + 100)
    return descriptor


def newest(folder):
    """As a launcher does it: the newest checkpoint whose slots are sound, and their descriptors."""
    passed_over = {}
    while found := folder.take(passed_over):
        try:
            return found.saved, folder.open_part(found.name, range(found.saved.ranks), allocate)
        except ValueError as error:
            passed_over[found.name] = str(error)
    return None


def folder_with(path, run, **options):
    vars(folder := Folder(path, run)).update(options)
    return folder


def committed(folder, saved):
    """The location of this savepoint, if its parts are whole."""
    return folder.write_parts(saved, {}, progress=nothing, released=nothing)


def opened(path, run="run", **options):
    folder = folder_with(path, run, **options)
    for descriptor in (newest(folder) or (None, []))[1]:
        os.close(descriptor)
    return folder


def peer(folder, path=None, **options):
    """The folder on another machine of the job."""
    return folder_with(path or folder.path, "run", job=folder.job, **options)


def slot_file(path, rank):
    (file,) = path.rglob(f"rank{rank}.slot")
    return file


def resumed(path):
    """The step and tick from which a new job continues, after checking rank 1's weight."""
    saved, descriptors = newest(Folder(path, "next"))
    slots = [Image.of_file(descriptor, saved.number) for descriptor in descriptors]
    assert tensor_of(slots, slots[1].index.tensors["/b"]).nan_to_num(saved.tick).tolist() == [saved.tick]
    return saved.step, saved.tick


def names(path):
    return sorted(each.name for each in path.iterdir() if each.name != ".owner")


def named(*steps):
    return [f"savepoint-{step:09d}" for step in steps]


def export(folder, slots, progress=nothing, released=nothing, *, each=None, step=1):
    """each: the ranks of one machine. All by default."""
    each = each or len(slots)
    for first in range(0, len(slots), each):
        part = {range(len(slots))[first : first + each]: slots[first : first + each]}
        location = folder.write_parts(Saved(1, step, step, len(slots)), part, progress=progress, released=released)
    return Path(location) if isinstance(folder.path, Path) else location


def flip(path, at):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def assert_same(found, expected):
    assert list(found) == list(expected)
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0, equal_nan=True)


def loaded_by_dcp(path, like):
    import torch.distributed.checkpoint as dcp

    state = {key: torch.full_like(each, 9) for key, each in like.items()}
    dcp.load(state, checkpoint_id=path)
    return state
