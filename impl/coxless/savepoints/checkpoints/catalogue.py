"""The names of the files, and what a listing says about each checkpoint.

Machines agree on the place without a word, and no file that a job resumes from is ever overwritten or renamed.

Format:
    A job with savepoints writes one folder for each checkpoint, such as `savepoint-000001200/` after 1200 updates. The
    files are the same at a URL.

    - `TICK-NUMBER/ranks0-3of8.RANDOM/`: a *part*, which holds the ranks of one machine. `TICK-NUMBER` tells the
      savepoints of one step apart. Parts from the disks of several machines make a checkpoint when copied into one
      folder.
    - `rankRANK.slot`, in a part: all state of that rank. State that is equal on several machines is in each part.
    - `part.json`, in a part: its record, which is written last. A part is whole only with it.
    - `TICK-NUMBER/fingerprints.ranks0-3.json`: what these ranks saw in the next step, to check a resume. Optional.
    - `model.pt` or `model/`, and `model-rankRANK.pt` or `model-rankRANK/`: the weights. A resume does not need them.
    - `manifest.json`: written last, it commits the checkpoint. If the step has a later savepoint already, or one with
      fewer NaNs or infinities, the new manifest and weights lie in `TICK-NUMBER/`.
    - `keep`: if this file exists, the step is never pruned.

    Beside the checkpoints lie these files. A resume needs none of those that begin with a dot.

    - `rollbacks.json`: each rollback with its `request`, `job` and `target`, and the checkpoints that are `kept` from
      pruning or `set_aside` from resumes. The last entry holds. Copy this file with the folder.
    - `.owner`: the only job that may write, the parts that it has found damaged, and whether it has ended.
    - `.lease-*`: up to four launchers renew one each while the job runs.
    - `.terms/`: the ballots by which the job moves its store.
    - `.probe-*`: left by a kill while the folder was tested.
    - `NAME.new-*`: on a mount without rename, it stands in while `.owner`, a lease or `rollbacks.json` is replaced.
"""

import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Self

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import bases
from coxless.savepoints.checkpoints.manifest import Manifest, Saved
from coxless.storage.files import Place, read_metadata, remove, size_of, sizes_in
from coxless.storage.recognition import MANIFEST, folder_of_step

RECORD = "part.json"
CLAIM = "/uses-"
"""Between a part and the key of a base: a file that keeps the base from being pruned."""
PERMANENT = "keep"
"""A file that exempts its step from pruning."""
FINGERPRINTS = re.compile(r"fingerprints\.ranks(\d{1,9})-\d+\.json")
_WEIGHTS = re.compile(r"(?:\d+-[0-9a-f]{13}/)?model(?:-rank\d+)?(?:\.pt|/\.metadata)")
_PART = re.compile(r"((\d+)-([0-9a-f]{13}))/ranks(\d+)-(\d+)of(\d+)\.[0-9a-f]{8}")


def folder_of(saved: Saved) -> str:
    """The folder of a savepoint's step. All other names are relative to it."""
    return folder_of_step(saved.step)


def step_of(folder: str) -> int:
    """The step in a name that matches `STEP`."""
    return int(folder.partition("-")[2])


def key_of(saved: Saved) -> str:
    """What tells a savepoint from others of its step."""
    return f"{saved.tick}-{saved.number:013x}"


def new_part(saved: Saved, ranks: range) -> str:
    """The name of an attempt to write a part."""
    return f"{key_of(saved)}/ranks{ranks[0]}-{ranks[-1]}of{saved.ranks}.{os.urandom(4).hex()}"


def fingerprints_of(saved: Saved, ranks: range) -> str:
    """The name of the file with the fingerprints of these ranks."""
    return f"{key_of(saved)}/fingerprints.ranks{ranks[0]}-{ranks[-1]}.json"


def ranks_of(part: str) -> range:
    """The ranks in a part with this name. Raises ValueError."""
    if not (name := _PART.fullmatch(part)):
        raise ValueError(f"{part!r} is not the name of a part")
    return range(int(name[4]), int(name[5]) + 1)


def slots_of(parts: Iterable[str]) -> dict[int, str]:
    """The names of the slots in these parts, by rank."""
    return {rank: f"{part}/rank{rank}.slot" for part in parts for rank in ranks_of(part)}


def cover(parts: Iterable[str], ranks: int) -> list[str] | None:
    """Choose parts that hold each rank once. None if there are none."""
    reaching: dict[int, list[str]] = {0: []}
    for part in sorted(parts, key=lambda part: (ranks_of(part).start, part)):
        if (held := ranks_of(part)).start in reaching:
            reaching.setdefault(held.stop, [*reaching[held.start], part])
    return reaching.get(ranks)


@dataclass
class Found:
    """What there is of one savepoint."""

    step: Step
    saved: Saved
    parts: list[str]
    """Those with a record that are not known to be damaged."""
    manifest: Manifest | None = None
    """Only if all its slots are there."""
    home: str = ""
    """The prefix of its manifest and weights. It is empty unless another savepoint of the step has that place."""
    damage: str | None = None
    lacks_base: bool = False
    """The damage is not in its own files, and ends when the base is written again."""
    kept: bool = False
    """See `Rollback`, also for `set_aside`."""
    set_aside: bool = False

    @property
    def name(self) -> str:
        """Its path in the job's folder."""
        return f"{folder_of(self.saved)}/{key_of(self.saved)}"

    @property
    def location(self) -> Place:
        """The folder of its manifest and weights."""
        return self.step.path / key_of(self.saved) if self.home else self.step.path

    @property
    def is_uncommitted(self) -> bool:
        """Whether it lacks a manifest, and each rank has a part with a record."""
        return self.manifest is None and cover(self.parts, self.saved.ranks) is not None

    @property
    def flaw(self) -> str | None:
        """Why `Step.records` has left out one of its parts."""
        return next(filter(None, map(self.step.flaws.get, self.parts)), None)

    @property
    def order(self) -> tuple[int, int, int]:
        """The number only breaks ties, so that two checkpoints never prune each other."""
        return self.saved.step, self.saved.tick, self.saved.number


class Step:
    """The folder of one step. A listing may be stale, so a file counts as missing only if a direct lookup agrees."""

    def __init__(self, root: Place, name: str, damaged: Collection[str], written: Iterable[str] = ()) -> None:
        """damaged: the parts to pass over. written: parts that are known to be there."""
        self.path, self.step, self._root = root / name, step_of(name), root
        self.sizes: dict[str, int] = {}
        self.found: dict[Saved, Found] = {}
        self.damage: str | None = None
        """What is wrong with the manifest of a step that had one."""
        self.flaws: dict[str, str] = {}
        """By part: why `records` has left it out."""
        self.error: OSError | CheckpointError | None = None
        """Why nothing is known of the step: the storage fails, or the format is newer."""
        try:
            self._scan(damaged, written)
        except (OSError, CheckpointError) as error:
            self.found, self.damage, self.error = {}, None, error

    def checked(self) -> Self:
        """This step, for a caller that cannot do without it. Raises its `error`."""
        if self.error is not None:
            raise self.error
        return self

    def _scan(self, damaged: Collection[str], written: Iterable[str]) -> None:
        self.sizes = sizes_in(self.path)
        for name in (MANIFEST, *(f"{part}/{RECORD}" for part in written)):
            self.size_of(name)
        for file in self.sizes:
            if part := _PART.match(file):
                found = self.of(Saved(int(part[3], 16), int(part[2]), self.step, int(part[6])))
                if part[0] in damaged:
                    found.damage = "a slot does not match its checksum"
                elif file == f"{part[0]}/{RECORD}":
                    found.parts.append(part[0])
        if MANIFEST not in self.sizes and any(map(_WEIGHTS.fullmatch, self.sizes)):  # all parts were whole
            self.damage = f"{MANIFEST} is missing"
        for home in [*(f"{key_of(saved)}/" for saved in self.found), ""]:
            try:
                if home + MANIFEST in self.sizes:
                    manifest = self._read(home + MANIFEST)
                    found, lack = self.of(manifest.saved), self._lacks(manifest)
                    found.home, found.damage = home, lack or found.damage
                    found.lacks_base = bool(self._lacks_base(manifest))
                    if not lack and not any(part in damaged for part in manifest.parts):
                        found.manifest, found.damage = manifest, None
            except ValueError as error:
                self.damage = str(error)

    def size_of(self, name: str, expected: int | None = None) -> int | None:
        """The bytes in a file, or None. The storage is asked unless the listing has it as expected."""
        is_listed = name in self.sizes and expected in (None, self.sizes[name])
        if not is_listed and (size := size_of(self.path / name)) is not None:
            self.sizes[name] = size
        return self.sizes.get(name)

    @property
    def is_resumable(self) -> bool:
        """Whether it has a whole checkpoint that no rollback has set aside."""
        return any(each.manifest and not each.set_aside for each in self.found.values())

    @property
    def is_permanent(self) -> bool:
        """Whether it is marked to stay for good."""
        return PERMANENT in self.sizes

    @property
    def prunable(self) -> list[Found]:
        """The savepoints that no rollback keeps."""
        return [each for each in self.found.values() if not each.kept]

    @property
    def claims(self) -> set[str]:
        """The keys of the bases that any part needs, whole or not."""
        committed = (each.manifest.bases for each in self.found.values() if each.manifest)
        return {name.partition(CLAIM)[2] for name in self.sizes if CLAIM in name}.union(*committed)

    def of(self, saved: Saved) -> Found:
        """What there is of this savepoint, which may be nothing."""
        return self.found.setdefault(saved, Found(self, saved, []))

    def records(self, parts: Iterable[str]) -> dict[str, Manifest]:
        """The records of those of these parts that are whole."""
        records = {}
        for part in parts:
            try:
                if lack := self._lacks(record := self._read(f"{part}/{RECORD}")):
                    raise ValueError(lack)
            except ValueError as error:  # without a rename, a kill can leave half a record
                self.flaws[part] = str(error)
            else:
                records[part] = record
        return records

    def delete(self, doomed: Collection[Found], *, spare_foreign: bool = False) -> None:
        """Delete these savepoints, and the folder if it has no others. spare_foreign: nor other programs' files."""
        is_spared = spare_foreign and not all(_PART.match(each) or ".ranks" in each for each in self.sizes)
        if len(doomed) == len(self.found) and not is_spared:
            is_folder = self.path.is_dir() if isinstance(self.path, Path) else bool(self.sizes) or not self.path.size()
            if not is_folder or self.size_of(PERMANENT) is not None:
                return
            if not os.path.islink(str(self.path)):  # its target is not ours
                remove(self.path / MANIFEST)  # first, so that half a checkpoint never counts
            remove(self.path)
            return
        for found in doomed:
            key = key_of(found.saved)
            if found.manifest and not found.home:
                for name in [MANIFEST, *found.manifest.weights]:
                    remove(self.path / name)
            for name in [*(each for each in self.sizes if f"/{key}." in each), key]:
                remove(self.path / name)

    def _read(self, name: str) -> Manifest:
        try:
            if not self.sizes[name]:
                raise ValueError("it is empty")
            manifest = Manifest.decoded(read_metadata(self.path / name, self.sizes[name]))
            if not manifest.files.keys() >= {*slots_of(manifest.parts).values()}:
                raise ValueError("it does not list all its slots")
        except ValueError as error:
            raise ValueError(f"{name} is not valid ({error})") from None
        except FileNotFoundError:
            if name in sizes_in(self.path):  # an outage, and not another machine that prunes
                raise
            raise ValueError(f"{name} is missing") from None
        except CheckpointError as error:
            raise CheckpointError(
                f"the job cannot continue from {self.path}: {error}. Upgrade coxless, or give another folder"
            ) from None
        if manifest.saved.step != self.step:
            raise ValueError(f"it was renamed from {folder_of(manifest.saved)}")
        return manifest

    def _lacks(self, manifest: Manifest) -> str | None:
        for name in slots_of(manifest.parts).values():
            if self.size_of(name, manifest.files[name].size) is None:
                return f"{name} is missing"
            if self.sizes[name] != manifest.files[name].size:
                return f"{name} has {self.sizes[name]} bytes instead of {manifest.files[name].size}"
        return self._lacks_base(manifest)

    def _lacks_base(self, manifest: Manifest) -> str | None:
        lacks = (bases.lack(self._root, self._bases, *each) for each in manifest.bases.items())
        return next(filter(None, lacks), None)

    @cached_property
    def _bases(self) -> dict[str, int]:
        return sizes_in(self._root / bases.FROZEN)
