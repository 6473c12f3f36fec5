"""Notices that a script with `track` has loaded an older checkpoint of its own, which the savepoint would replace.

Patches:
    - At each `torch.save`, rank 0 takes a digest of a few weights, to notice when the script later loads an older file.
"""

import os
import re
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import accumulate
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import without_wrappers, wrapping_torch_save
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.checksum import checksum
from coxless.errors import StateMismatchError
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.state.tensors import Tensors

_FILES, _TENSORS, _BYTES = 256, 8, 1 << 22
"""So many files are remembered, each by so many of the smallest trained tensors, up to this size."""
_WAY_OUT = "To train from those weights, give an empty checkpoint folder. --resume-from rolls back within this one"
_ROLLBACK = (
    "the set-up has loaded %r, which is older than %r, and the savepoint of step %d would undo that. To roll back, use "
    "--resume-from or an empty checkpoint folder. To go on, load the newest file"
)
_REPLACED = f"The set-up has loaded or built %s, and the savepoint of step %d replaces them. {_WAY_OUT}."


class Written(NamedTuple):
    """A file of `torch.save`."""

    path: str
    step: int
    weights: int
    """The digest of the model's weights at that time."""


class OwnCheckpoints(Part):
    """Knows the script's files by a digest of the weights, however it names and loads them. Only rank 0 looks."""

    observes = "follow the script's own checkpoints"

    def __init__(self, client: Client, tensors: Tensors, warn: Callable[..., None], installed: ExitStack) -> None:
        self._client, self._tensors, self._warn, self._installed = client, tensors, warn, installed
        self._thread = os.getpid(), threading.get_ident()
        self._names: list[str] = []
        self._written: list[Written] = []
        self._built: list[int] = []
        """The digests at the end of the set-up: of the first launch, and of the latest."""
        self._now, self._is_watching = 0, False

    def _parameters(self) -> dict[str, Tensor]:
        return {without_wrappers(name): each for name, each in self._tensors.contents().items()}

    def _digest(self) -> int:
        found = [local(each) for each in map(self._parameters().get, self._names) if each is not None]
        return checksum([each.detach() for each in found if storage_of(each)], thorough=True)[0]

    def end_set_up(self, resume: Resume | None) -> None:
        """Take the digest of the weights before they are restored."""
        if self._client.rank:
            return
        if resume is not None and not resume.resized and (saved := resume.own.get("own checkpoints")):
            self._names, self._built = saved["names"], saved["built"]
            self._written = [Written(*each) for each in saved["written"]]
        else:
            trained = {name: local(each) for name, each in self._parameters().items() if each.requires_grad}
            sizes = sorted((each.nbytes, name) for name, each in trained.items() if storage_of(each))[:_TENSORS]
            before = accumulate((size for size, _ in sizes), initial=0)
            self._names = [name for (_, name), total in zip(sizes, before, strict=False) if total < _BYTES]
        self._now = self._digest()
        self._built = self._built or [self._now]

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Begin to follow `torch.save`. A Trainer names its checkpoint in an argument instead."""
        if loop.frame is not None and self._names and not self._is_watching:
            self._is_watching = True
            self._installed.enter_context(wrapping_torch_save(self._open))

    def _open(self, original: Callable[[Any], Any], file: Any) -> Any:
        path = file if isinstance(file, str) else getattr(file, "name", None)
        if isinstance(path, str) and self._thread == (os.getpid(), threading.get_ident()):
            with observing(self.observes):
                entry = Written(os.path.abspath(path), self._client.step, self._digest())
                self._written = [*self._written[1 - _FILES :], entry]
        return original(file)

    def save(self, draft: Draft) -> None:
        """Add the digests."""
        if self._is_watching:
            written = list(map(tuple, self._written))
            draft.own["own checkpoints"] = {"names": self._names, "built": self._built, "written": written}

    def verify(self, resume: Resume) -> None:
        """Refuse a rollback, and name other weights whose age is not known. Raises StateMismatchError."""
        client = self._client
        if not self._is_watching or not client.is_new_launch or client.replays:
            return
        usual = [*self._built, *(each.weights for each in self._written[-1:]), self._digest()]
        self._built = [self._built[0], self._now]
        if self._now in usual:
            return
        loaded = [each for each in self._written if each.weights == self._now]
        if (newer := superseding(loaded, self._written)) is not None and os.path.exists(newer.path):
            folder = os.path.commonpath([os.path.dirname(each.path) for each in (loaded[-1], newer)])
            names = (os.path.relpath(each.path, folder) for each in (loaded[-1], newer))
            raise StateMismatchError(_ROLLBACK % (*names, client.step))
        what = f"the weights of step {loaded[-1].step}" if loaded else "other weights than in the last launch"
        self._warn(_REPLACED, what, client.step)


def superseding(loaded: Sequence[Written], written: Sequence[Written]) -> Written | None:
    """Return a newer file that differs only in its number, if each file with the loaded weights has one."""
    newest = {_series(each): each for each in written}
    if not loaded or any(newest[_series(each)] in loaded for each in loaded):
        return None
    return newest[_series(loaded[-1])]


def _series(file: Written) -> str:
    return re.sub(r"\d+", "0", file.path)
