"""Finds the checkpoints of `DataParallel` in a folder, in all layouts, and sets some aside for a rollback.

Format:
    - `position-POSITION.pt`: the state after so many updates, for `torch.load`.
    - `position-POSITION.json`: only at a URL, once the storage has confirmed the size of that file. A file without one
      is resumed if its checksums are right, but does not count for `keep`.
    - `shard-INDEX-of-SIZE/`: such a folder for each rank of a sharded replica. A checkpoint is *whole* if each has a
      file of its position, and all those are of the same update.
    - `set-aside-NUMBER-position-POSITION.pt`: renamed by the rollback of that number, and never deleted.
    - `rollbacks.json`: as with savepoints. A `target` is never deleted, and the last one counts as not set aside.
    - `.owner`, `.lease-*`: as with savepoints. The three lowest participants and the writer each renew a lease.
    - `.runs`: the run ids that have acquired the folder, one per line. Only the last may write, in any release.

    A resume needs no file that begins with a dot. A folder that has only checkpoints of savepoints is refused.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coxless.errors import CheckpointError
from coxless.storage import files, rollbacks
from coxless.storage.files import Place
from coxless.storage.rollbacks import ROLLBACKS, Rollback
from coxless.training.restart.checkpoint_file import Tree
from coxless.training.restart.frozen import with_base
from coxless.training.restart.mount import SLOW, doing
from coxless.training.restart.places import as_outage, names_in
from coxless.training.restart.resharding import mark_of

FILE = re.compile(r"((?:set-aside-\d+-)?position-(\d{9,}))\.(pt|json)")
_SHARD = re.compile(r"shard-(\d{1,6})-of-([1-9]\d{0,5})")


def name_of(position: int) -> str:
    """Return the name of a checkpoint's files, without their extension."""
    return f"position-{position:09d}"


def folder_of_shard(root: Place, index: int, size: int) -> Place:
    """Return the folder for shard `index` of `size`. Size 0 stands for a model that is not sharded."""
    return root / f"shard-{index}-of-{size}" if size else root


def shards_in(names: Iterable[str]) -> list[tuple[int, int]]:
    """Return the index and size of each shard that has a folder in this listing, after (0, 0) for the folder itself."""
    return [(0, 0), *sorted((int(found[1]), int(found[2])) for found in map(_SHARD.fullmatch, names) if found)]


def listed(folder: Place, listing: Callable[[Place], list[str]] = names_in) -> list[str]:
    """Return the names in a folder, as `listing` finds them; [] if it is missing. Raises CheckpointError."""
    try:
        return listing(folder)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise CheckpointError(f"the folder of the checkpoints cannot be read: {error}") from error


class Checkpoint(NamedTuple):
    """A checkpoint of which a listing shows at least one file."""

    root: Place
    position: int
    name: str
    size: int
    """The number of its shards; 0 if it is one file."""

    def __str__(self) -> str:
        return f"{self.root}/{f'shard-*-of-{self.size}/' * bool(self.size)}{self.name}.pt"

    def folders(self) -> list[Place]:
        """Return the folder of each of its files."""
        return [folder_of_shard(self.root, index, self.size) for index in range(self.size or 1)]

    def file_in(self, folder: Place, *, quick: bool = False) -> Tree:
        """Return the outline of its file in one of its `folders`, with the frozen weights. Raises as `outline` does."""
        if (saved := with_base(folder, f"{self.name}.pt", quick=quick))["position"] != self.position:
            raise ValueError(f"it was renamed from {name_of(saved['position'])}.pt")
        return saved

    def shards(self, *, quick: bool = False) -> list[Tree]:
        """Return the outline of each of its files. Raises as `outline` does, also if they do not belong together."""
        shards = [self.file_in(each, quick=quick) for each in self.folders()]
        if self.size and any(mark_of(each) != mark_of(shards[0]) for each in shards):
            raise ValueError("its shards are of different updates")
        return shards


class Catalogue:
    """What one listing of a folder shows. The constructor raises CheckpointError if the storage fails."""

    def __init__(
        self, root: Place, own: tuple[int, int] | None = None, listing: Callable[[Place], list[str]] = names_in
    ) -> None:
        """`own` is the index and size of a rank's shard. The other shards of that size are then not listed."""
        self.root, self.names = root, listed(root, listing)
        self.files: dict[tuple[int, int], list[re.Match[str]]] = {}
        for shard in shards_in(self.names):
            if own is None or shard[1] != own[1] or shard == own:
                names = listed(folder_of_shard(root, *shard), listing) if shard[1] else self.names
                found = filter(None, map(FILE.fullmatch, names))
                self.files[shard] = [each for each in found if each[3] == "pt" or not isinstance(root, Path)]
        every = {Checkpoint(root, int(f[2]), f[1], size) for (_, size), held in self.files.items() for f in held}
        self.all = sorted(every, key=lambda each: (-each.position, own and each.size != own[1], each.name, each.size))
        """The newest first, and of one position the own layout."""
        self.history: Sequence[Rollback] = ()
        if any(files.original_of(name) == ROLLBACKS for name in self.names):
            doing(f"reading {ROLLBACKS}", SLOW)
            with as_outage(root):
                self.history = rollbacks.read(root)
        self.set_aside = {each.name for each in every if each.name != name_of(each.position)}
        self.set_aside.discard(rollbacks.latest(self.history).target)

    def is_pending(self, request: str) -> bool:
        """Whether there is a request for a rollback that this folder has not seen."""
        return bool(request) and all(each.request != request for each in self.history)

    def resumable(self, request: str = "") -> list[Checkpoint]:
        """Return those that a step or a name stands for, or else all that are not set aside. Raises ValueError."""
        if not request:
            return [each for each in self.all if each.name not in self.set_aside]
        names = rollbacks.named(request, {each.name: each.position for each in self.all}, self.set_aside)
        return [each for each in self.all if each.name in names]

    def roll_back(self, request: str, job: str, target: Checkpoint) -> list[Rollback]:
        """Rename all files that could win over `target`, and return the history to record then. Raises OSError.

        If the target was set aside itself, the others are not its past. After a crash, a second call does the rest.
        """
        is_other_branch = target.name in self.set_aside
        for shard, held in self.files.items():
            folder = folder_of_shard(self.root, *shard)
            for file in sorted(held, key=lambda each: (-int(each[2]), each[3])):  # a manifest goes before its object
                if file[1] == name_of(int(file[2])) and (is_other_branch or int(file[2]) > target.position):
                    doing(f"renaming {file[0]}", SLOW)
                    with suppress(FileNotFoundError):
                        files.move(folder / file[0], folder / f"set-aside-{len(self.history) + 1}-{file[0]}")
        kept = tuple(sorted({*rollbacks.latest(self.history).kept, target.name}))
        return [*self.history, Rollback(request, job, target.name, kept)]
