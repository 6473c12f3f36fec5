"""The manifest of a checkpoint: it is written last, and a checkpoint counts only with it."""

import json
from typing import Any, NamedTuple, Self

import xxhash

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints.files import Checksum

FORMAT = 1
"""Increase it when earlier versions of this library could misread a checkpoint."""
MANIFEST = "manifest.json"


class Saved(NamedTuple):
    """The savepoint that a checkpoint holds."""

    number: int
    """The number in the headers of the slots."""
    tick: int
    step: int
    """The updates so far."""
    ranks: int


class NonFinite(NamedTuple):
    """Counts of values in the weights. Checkpoints are compared by them, since a mask may hold -inf on purpose."""

    nans: int
    infinities: int


class Manifest(NamedTuple):
    """The content of `manifest.json`."""

    saved: Saved
    non_finite: NonFinite
    files: dict[str, Checksum]

    def encoded(self) -> bytes:
        """The manifest as it lies on the disk."""
        content = {
            "format": FORMAT,
            **self.saved._asdict(),
            **self.non_finite._asdict(),
            "files": {name: checksum._asdict() for name, checksum in self.files.items()},
        }
        return json.dumps({**content, "xxh3_64": _hash_of(content)}, indent=1).encode() + b"\n"

    @classmethod
    def decoded(cls, data: bytes) -> Self:
        """Parse a manifest. Raises ValueError if it is damaged, and CheckpointError if its format is newer."""
        try:
            content = json.loads(data)
            if content["format"] > FORMAT:
                raise CheckpointError(f"it has format {content['format']}, and this coxless reads up to {FORMAT}")
            if content.pop("xxh3_64") != _hash_of(content):
                raise ValueError("it does not match its checksum")
            return cls(
                Saved(*(content[name] for name in Saved._fields)),
                NonFinite(*(content[name] for name in NonFinite._fields)),
                {name: Checksum(each["size"], each["xxh3_64"]) for name, each in content["files"].items()},
            )
        except (ValueError, TypeError, LookupError) as error:
            raise ValueError(f"{MANIFEST} is not valid ({error})") from None


def _hash_of(content: dict[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(content, sort_keys=True, separators=(",", ":")).encode())
