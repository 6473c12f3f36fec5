"""Writes the frozen weights of a folder's checkpoints once, such as the base of a LoRA model.

Format:
    - `frozen/DIGEST.pt`: a *base*, with frozen parameters under `model`, and a hash of each under `digests`. It is
      written if they have 32 MiB in all, and deleted when no checkpoint needs it.
    - A checkpoint's entry `frozen` names its base's `file`, and has the `digests` of the keys that its `model` lacks.
"""

import logging
import re
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from coxless._internal.trees.packing import digest_of, pack
from coxless._internal.trees.pieces import identity
from coxless.storage import disks, files
from coxless.storage.files import Place
from coxless.storage.folder import CheckpointFolder
from coxless.storage.recognition import FROZEN
from coxless.training.restart import checkpoint_file
from coxless.training.restart.checkpoint_file import Tree, outline, unless_damaged, verify
from coxless.training.restart.mount import COMPUTING, SLOW, doing
from coxless.training.restart.places import names_in
from coxless.training.restart.resharding import key_of

logger = logging.getLogger(__name__)

SMALLEST_BASE = 32 << 20
"""Bytes, as with savepoints."""
_NAME = re.compile(r"[0-9a-f]{32}\.pt")


def with_base(folder: Place, name: str, *, quick: bool = False) -> Tree:
    """Return the outline of a checkpoint file in this folder, with its frozen weights. Raises as `outline` does."""
    saved = outline(folder / name, quick=quick)
    if (needs := saved.pop(FROZEN, None)) is not None:
        base = outline(folder / FROZEN / Path(needs["file"]).name)
        if not needs["digests"].items() <= base["digests"].items():
            raise ValueError(f"{FROZEN}/{needs['file']} has other weights")
        saved["model"] |= {key: base["model"][key] for key in needs["digests"]}
    return saved


class Bases:
    """The bases of one folder. Its methods raise OSError or CheckpointError if the storage fails."""

    def __init__(self, folder: CheckpointFolder) -> None:
        self._folder, self._path = folder, folder.path / FROZEN
        self._versions: dict[str, str] = {}
        """By name, the version of an object that this process has verified."""

    def taken_out(self, state: Tree, shards: int) -> Tree:
        """Return one of so many shards of a state, without the large frozen weights. A base then has those.

        A frozen parameter may change, as an average of the weights does. It stays in the state for as long as a base
        has half of the frozen bytes.
        """
        frozen = _frozen_in(state)
        if (size := _bytes_in(frozen.values())) * shards < SMALLEST_BASE:
            return state
        doing("checking the state", COMPUTING)
        digests = {key: checkpoint_file.content_digest(each) for key, each in frozen.items()}
        for name in self._names():
            base = unless_damaged(partial(outline, self._path / name))[0] or {"digests": {}}
            shared = {key: each for key, each in digests.items() if base["digests"].get(key) == each}
            if 2 * _bytes_in(map(frozen.get, shared)) >= size and self._is_sound(name, base):
                break
        else:
            name, shared = f"{digest_of(digests)[:32]}.pt", digests
            if isinstance(self._path, Path):
                disks.make_folder(self._path)
            with self._folder.committing(self._path / name) as file:
                checkpoint_file.write({"model": frozen, "digests": digests}, file, name)
        model = {key: each for key, each in state["model"].items() if key not in shared}
        return state | {"model": model, FROZEN: {"file": name, "digests": shared}}

    def _is_sound(self, name: str, base: Tree) -> bool:
        """All checkpoints depend on a base, so a file is read again each time, and an object in each new version."""
        path = self._path / name
        version = None if isinstance(path, Path) else path.version()
        if version and self._versions.get(name) == version:
            return True
        if damage := unless_damaged(partial(verify, base))[1]:
            logger.warning("the frozen weights in %s are damaged, and are written again: %s", path, damage)
        elif version:
            self._versions[name] = version
        return not damage

    def confirm(self, state: Tree) -> None:
        """Raise OSError if the base of a result of `taken_out` is gone: an earlier writer may have pruned it."""
        if FROZEN in state and files.size_of(path := self._path / state[FROZEN]["file"]) is None:
            raise OSError(f"{path} is gone")

    def prune(self, checkpoints: Iterable[Place], needed: Container[str] = ()) -> None:
        """Delete the bases that are not `needed`, and that none of these checkpoint files needs."""
        unused = {name for name in self._names() if name not in needed}
        for path in checkpoints if unused else ():
            if (saved := unless_damaged(partial(outline, path, quick=True))[0]) is None:
                return  # it may be copied back whole, and need any
            unused.discard(saved.get(FROZEN, {}).get("file"))
        for name in unused:
            doing(f"deleting {name}", SLOW)
            files.remove(self._path / name)

    def _names(self) -> list[str]:
        with suppress(FileNotFoundError):
            return sorted(filter(_NAME.fullmatch, names_in(self._path)))
        return []


def _frozen_in(state: Mapping[str, Any]) -> Tree:
    """Return the entries of a state's model that are frozen parameters, under each of their tied keys."""
    model = state.get("model", {})
    named = [model.get(key_of(name)) for name, is_trained in state.get("trained", {}).items() if not is_trained]
    memory = set(map(identity, pack(named)[1]))
    return {key: each for key, each in model.items() if memory and memory & {*map(identity, pack(each)[1])}}


def _bytes_in(values: Iterable[object]) -> int:
    return sum({identity(each): each.nbytes for each in pack([*values])[1]}.values())
