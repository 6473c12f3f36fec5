"""The Trainer's own checkpoints, after a kill in the middle of saving or rotating them."""

import json
import logging
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.trainers.rollback import is_same

logger = logging.getLogger(__name__)

_NAME = re.compile(r"checkpoint-(\d+)")


class Rotation:
    """Puts off the deletion of old checkpoints for as long as a fault could lead back to one of them as the best."""

    def __init__(self, client: Client) -> None:
        self._client, self._tick = client, -1
        self._owed: Callable[[], object] | None = None

    def has_new_best(self) -> None:
        """The savepoints from the last boundary on do not need the former best checkpoint."""
        self._tick = self._client.tick

    def rotate(self, original: Callable[..., object], *arguments: Any, **named: Any) -> None:
        """Wraps the Trainer's rotation."""
        self._owed = partial(original, *arguments, **named)
        self.catch_up(waits=self._tick == self._client.tick)

    def catch_up(self, *, waits: bool = False, at_end: bool = False) -> None:
        """Rotate, if that is owed and such a savepoint is committed. waits: for the decision of an open round."""
        if self._owed and (at_end or self._client.committed(waits=waits) >= self._tick):
            owed, self._owed = self._owed, None
            owed()


def _folders(output_dir: str) -> list[Path]:
    """By step."""
    found = [(_NAME.fullmatch(each.name), each) for each in Path(output_dir).glob("checkpoint-*") if each.is_dir()]
    return [folder for _, folder in sorted((int(match[1]), folder) for match, folder in found if match)]


def ages(output_dir: str) -> dict[str, int]:
    """When each checkpoint was last changed, in nanoseconds. The Trainer deletes the oldest by this."""
    return {folder.name: folder.stat().st_mtime_ns for folder in _folders(output_dir)}


def restore_ages(output_dir: str, before: dict[str, int]) -> None:
    """Put `ages` back. A checkpoint that is half deleted looks like the newest, and would outlast a whole one."""
    for folder in _folders(output_dir):
        if (changed := before.get(folder.name)) is not None and changed != folder.stat().st_mtime_ns:
            os.utime(folder, ns=(changed, changed))


def prepare_to_save_again(output_dir: str, step: int) -> None:
    """If a fault has interrupted or undone the save of this step, let it end as it would have the first time."""
    folder = Path(output_dir, f"checkpoint-{step}")
    if folder.is_dir():
        for left in folder.glob(".tmp*"):  # of safetensors
            left.unlink(missing_ok=True)
        os.utime(folder)


def is_newest(output_dir: str, path: str) -> bool:
    """Whether this is the checkpoint with the highest step, or the highest that is whole."""
    highest = _folders(output_dir)[-1:]
    return any(is_same(path, str(each)) for each in highest) or is_same(path, last_whole(output_dir) or "")


def last_whole(output_dir: str) -> str | None:
    """The newest checkpoint that has its trainer_state.json, which is written last."""
    for folder in reversed(_folders(output_dir)):
        try:
            json.loads((folder / "trainer_state.json").read_text(encoding="utf-8"))
        except OSError, ValueError:
            logger.warning("%s was not written to its end, and is passed over", folder)
        else:
            return str(folder)
    return None
