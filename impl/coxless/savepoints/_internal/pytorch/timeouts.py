"""Applies `--collective-timeout` to the script's stock process groups.

Patches:
    - The timeouts of process groups, with `--collective-timeout`: a collective that hangs fails earlier.
"""

import weakref
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta

import torch.distributed as dist
from torch.distributed import constants, distributed_c10d

_DEFAULTS = (constants.default_pg_timeout, constants.default_pg_nccl_timeout)


class Timeouts:
    """A group keeps its timeout if the script has chosen a longer one."""

    def __init__(self, wanted: timedelta | None) -> None:
        self._wanted = wanted
        self._seen: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
        self._longest: timedelta | None = None

    def apply(self) -> float | None:
        """Set the timeouts of the new groups. Returns the longest (s), or None if there is nothing new to tell."""
        if self._wanted is None:
            return None
        new = {each: max(_timeouts(each), default=None) for each in _groups() if each not in self._seen}
        if not new and self._longest is not None:
            return None
        self._seen.update(new)
        chosen = {group: own for group, own in new.items() if own is not None and own not in _DEFAULTS}
        self._longest = max([self._longest or self._wanted, *chosen.values()])
        for group in new:
            group.set_timeout(max(chosen[group], self._wanted) if group in chosen else self._longest)
        return self._longest.total_seconds()


def _groups() -> list[dist.ProcessGroup]:
    return list(distributed_c10d._world.pg_map) if dist.is_initialized() else []


def _timeouts(group: dist.ProcessGroup) -> Iterator[timedelta]:
    for device in group._device_types:
        with suppress(AttributeError, RuntimeError):  # a backend without options
            yield group._get_backend(device).options._timeout
