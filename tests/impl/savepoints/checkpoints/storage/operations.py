"""What coxless does in a folder. Each operation prepares one, runs under a fault, and checks what a new job finds."""

import json
import os
from contextlib import suppress

import pytest
import torch
import xxhash

from coxless._internal.processes import ProcessId
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.images import Image
from coxless.storage import ownership
from coxless.storage.ownership import FolderTakenError, Lease, Stage
from coxless.training.restart.checkpoints import Checkpoints
from tests.impl.savepoints.checkpoints.common import BOTH, FIRST, SECOND, allocate, nothing, opened, peer
from tests.impl.savepoints.checkpoints.storage.strikes import files_in
from tests.impl.savepoints.with_base import slot_with_base, weights_of


def weights(step):
    return {"frozen": torch.arange(4100.0) + step // 3, "adapter": torch.tensor([step])}


def write(folder, step, ranks=BOTH):
    slots = [slot_with_base(step, rank, weights(step)) for rank in ranks]
    return folder.write_parts(Saved(step, step, step, 2), {ranks: slots}, progress=nothing, released=nothing)


def resume(place, request=""):
    """The step of a new job, whose weights have to be those of that step. It passes over no damage."""
    folder = Folder(place, "next")
    found = folder.take(resume_from=request)
    for descriptor in folder.open_part(found.name, BOTH, allocate):
        image = Image.of_file(descriptor, found.saved.number, lambda base: folder.open_base(base, allocate, nothing))
        assert all(map(torch.equal, weights_of(image).values(), weights(found.saved.step).values(), strict=True))
    return found.saved.step


def assert_whole(path):
    for name, expected in json.loads((path / "manifest.json").read_text())["files"].items():
        assert xxhash.xxh3_64_hexdigest((path / name).read_bytes()) == expected["xxh3_64"], name


class Write:
    """The last machine writes its part of step 3 and a new base, commits, and prunes step 2 with the old base."""

    def __init__(self, path):
        self._folder = opened(path, keep=1)
        write(self._folder, 2)
        self.stale = files_in(path)
        self._slots = {ranks: [slot_with_base(3, ranks[0], weights(3))] for ranks in (FIRST, SECOND)}
        self._write(path, SECOND)

    def _write(self, place, ranks):
        options = {"progress": nothing, "released": nothing, "first_ranks": {self._slots[ranks][0].base: 0}}
        return peer(self._folder, place, keep=1).write_parts(Saved(3, 3, 3, 2), {ranks: self._slots[ranks]}, **options)

    def run(self, place):
        return self._write(place, FIRST)

    def check(self, image, location):
        if location:
            assert_whole(image / os.path.basename(location))
        assert resume(image) in ([3] if location else [2, 3])


class Resume:
    """A new job takes the folder. A stale listing shows it before its newest checkpoint."""

    def __init__(self, path):
        write(folder := opened(path), 2)
        self.stale = files_in(path)
        write(folder, 3)

    run = staticmethod(resume)

    def check(self, image, step):
        assert step in (None, 3) and resume(image) == 3


class RollBack:
    """A second rollback replaces the record of the first, without which step 3 would win."""

    def __init__(self, path):
        write(folder := opened(path), 1)
        self.stale = files_in(path)
        write(folder, 2)
        write(folder, 3)
        resume(path, "2")

    def run(self, place):
        return Folder(place, "next").take(resume_from="1").saved.step

    def check(self, image, step):
        assert step in (None, 1) and resume(image) in ([1] if step else [1, 2])
        assert_whole(image / "savepoint-000000003")


class Renew:
    """A running job renews its lease twice, and a second job asks for the folder."""

    RUNNING = Lease("a", "", "", "host", ProcessId.own(), "folder", "", -1.0, Stage.RUNNING)
    """Its process lives and its timeout is over, so the verdict needs no wait."""

    def __init__(self, path):
        path.mkdir()
        self.stale = {"other": b""}
        ownership.write_lease(path, ".lease-a", self.RUNNING)

    def run(self, place):
        for renewals in (1, 2):
            with suppress(OSError):
                ownership.write_lease(place, ".lease-a", self.RUNNING._replace(renewals=renewals))
        return self._refusal(place)

    def _refusal(self, place):
        ownership.write_lease(place, ".lease-b", second := self.RUNNING._replace(job="b"))
        with pytest.raises(FolderTakenError):
            ownership.await_other_leases(place, second, nothing, ".lease-b")
        return True

    def check(self, image, _):
        self._refusal(image)


class DataParallel:
    """`DataParallel` writes position 3, and prunes position 2."""

    def __init__(self, path):
        self._write(path, 2)
        self.stale = files_in(path)

    def _write(self, place, position):
        Checkpoints(place, keep=1).write({"position": position, "model": weights(position)}, {})

    def run(self, place):
        self._write(place, 3)
        return True

    def check(self, image, is_announced):
        saved = Checkpoints(image).furthest({})
        assert saved["position"] in ([3] if is_announced else [2, 3])
        torch.testing.assert_close(saved["model"], weights(saved["position"]), rtol=0, atol=0)


class ResumeDataParallel(DataParallel):
    """`DataParallel` resumes position 3. A stale listing shows only position 2."""

    def __init__(self, path):
        super().__init__(path)
        Checkpoints(path).write({"position": 3, "model": weights(3)}, {})

    def run(self, place):
        assert Checkpoints(place).furthest({})["position"] == 3
        return True
