"""The names that both ways to train know: those of a savepoint's checkpoint, and the folder of frozen weights."""

import json
import re
from contextlib import suppress
from typing import Any

import xxhash

STEP = re.compile(r"savepoint-(\d{9,})")
MANIFEST = "manifest.json"
FROZEN = "frozen"


def folder_of_step(step: int) -> str:
    """Return the name that matches `STEP` for a step."""
    return f"savepoint-{step:09d}"


def manifest_hash(content: dict[str, Any]) -> str:
    """Return the checksum that a manifest has of its other fields."""
    return xxhash.xxh3_64_hexdigest(json.dumps(content, sort_keys=True, separators=(",", ":")).encode())


def step_in_manifest(data: bytes) -> int | None:
    """Return the step of a manifest. None for a damaged one, and for another file of that name."""
    with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        content = json.loads(data)
        if content.pop("xxh3_64") == manifest_hash(content):
            return int(content["step"])
    return None
