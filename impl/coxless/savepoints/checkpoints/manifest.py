"""The manifest of a checkpoint, and the record of a part: each is written last, and makes the other files count.

Format:
    `manifest.json` and `part.json` have the same fields. Paths are relative to `savepoint-STEP/`.

    - `format`: 1, or 2 with a frozen base.
    - `bases`: by key, the size of each file in `frozen/` that it needs. A record omits those that a part of lower ranks
      writes.
    - `number`: that of the savepoint, as in the headers of the slots. It says nothing about its age.
    - `step`, `tick`: the updates and the loop boundaries so far. The newest has the highest `step`, then `tick`.
    - `ranks`: the number of ranks of the job.
    - `nans`, `infinities`: how many values of the weights are such. Equal tensors of several ranks count once, and
      8-bit floats not at all.
    - `parts`: the paths of the parts, in the order of their ranks.
    - `files`: by the path of each slot and file of weights, its `size` and `xxh3_64`, a hexadecimal XXH3 hash.
    - `tensors`: empty except in a record. For each tensor of the weights: owner, name, hash, NaNs, infinities, and
      `[file, offset, length]` in `model/` or `null`.
    - `indexes`: empty except in a record. The hash of each slot's index.
    - `entropy`: the job's random seed, as pairs of a first rank and a random word. Older checkpoints lack it.
    - `faults`: how many faults the job has had over all launches, and in how many seconds. It sets the next launch's
      savepoint interval. Older checkpoints lack it.
    - `xxh3_64`: the hash of all other fields, as JSON with sorted keys and no spaces.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple, Self

from coxless._internal.codec import typed
from coxless.errors import CheckpointError
from coxless.savepoints.entropy import Entropy
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.machine import Saved as Saved
from coxless.storage.files import Checksum
from coxless.storage.recognition import manifest_hash

FORMAT = 2
"""Increase it when earlier versions of this library could misread a checkpoint. One without bases has 1.

A format that hashes differently needs another key than `xxh3_64`, or these versions take it for damaged.
"""


class NonFinite(NamedTuple):
    """Counts of values in the weights. Checkpoints are compared by them, since a mask may hold -inf on purpose."""

    nans: int
    infinities: int


class Surveyed(NamedTuple):
    """A tensor of the weights, as a part describes it to the machine that commits."""

    owner: int
    name: str
    digest: str
    """Of its layout and all its bytes."""
    nans: int
    infinities: int
    exported: tuple[str, int, int] | None
    """The file in `model/` that has it, with offset and length."""


class Manifest(NamedTuple):
    """The content of `manifest.json` or `part.json`."""

    saved: Saved
    non_finite: NonFinite
    parts: list[str]
    files: dict[str, Checksum]
    tensors: list[Surveyed]
    """Only in the record of a part, as is `indexes`."""
    indexes: list[str]
    """The hash of each slot's index, since the machine that commits reads no whole slot."""
    entropy: Entropy = ()
    bases: Mapping[str, int] = {}
    """By key, the size of its file. A record leaves out those that a part of lower ranks has too."""
    faults: FaultHistory = FaultHistory()

    @property
    def weights(self) -> list[str]:
        """The files that are for users."""
        return [name for name in self.files if not name.endswith(".slot")]

    def encoded(self) -> bytes:
        """The manifest as it lies on the disk."""
        content = {
            "format": FORMAT if self.bases else 1,
            **self.saved._asdict(),
            **self.non_finite._asdict(),
            "parts": self.parts,
            "files": {name: checksum._asdict() for name, checksum in self.files.items()},
            "tensors": self.tensors,
            "indexes": self.indexes,
            "entropy": self.entropy,
            "bases": self.bases,
            "faults": [self.faults.failures, round(self.faults.seconds)],
        }
        return json.dumps({**content, "xxh3_64": manifest_hash(content)}, indent=1).encode() + b"\n"

    @classmethod
    def decoded(cls, data: bytes) -> Self:
        """Parse a manifest. Raises ValueError if it is damaged, and CheckpointError if its format is newer."""
        try:
            content = json.loads(data)
            is_newer = content["format"] > FORMAT
            if ("xxh3_64" in content or not is_newer) and content.pop("xxh3_64") != manifest_hash(content):
                raise ValueError("it does not match its checksum")
            if is_newer:
                raise CheckpointError(f"it has format {content['format']}, and this coxless reads up to {FORMAT}")
            if any({"", ".", ".."} & {*name.split("/")} for name in content["files"]):  # pruning deletes them
                raise ValueError("it names a file outside its folder")
            return cls(
                typed(Saved, [content[name] for name in Saved._fields]),
                typed(NonFinite, [content[name] for name in NonFinite._fields]),
                list(typed(tuple[str, ...], content["parts"])),
                {name: Checksum(each["size"], each["xxh3_64"]) for name, each in content["files"].items()},
                [Surveyed(*each) for each in content["tensors"]],
                content["indexes"],
                typed(Entropy, content.get("entropy", [])),
                dict(content.get("bases", {})),
                typed(FaultHistory, content.get("faults", [0, 0]), lambda number: 0 <= number < 1 << 53),
            )
        except RecursionError:
            raise ValueError("it is nested too deeply") from None
        except (TypeError, LookupError, AttributeError) as error:
            raise ValueError(f"a field is missing or wrong: {error}") from None
