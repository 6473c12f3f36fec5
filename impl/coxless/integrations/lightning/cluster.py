"""Tells Lightning the ranks of an entry, and starts no processes."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

from lightning.pytorch.plugins.environments import ClusterEnvironment
from lightning.pytorch.strategies import ParallelStrategy

from coxless.protocol.variables import variable
from coxless.training.elastic.entry import Entry


def _number(name: str, default: int) -> int:
    return int(variable(name, os.environ) or default)


class EntryEnvironment(ClusterEnvironment):  # type: ignore[misc]  # Lightning's types are not followed
    """Rank and size are those of the entry. The local rank names the device, so it stays what the launcher said."""

    def __init__(self, entry: Entry) -> None:
        self._rank, self._size, self._alone = entry.rank, entry.size, entry.full_size == 1

    @property
    def creates_processes_externally(self) -> bool:
        """Always."""
        return True

    @property
    def main_address(self) -> str:
        """What Lightning writes back to MASTER_ADDR. The groups meet in the crew's store."""
        return variable("MASTER_ADDR", os.environ) or ""

    @property
    def main_port(self) -> int:
        """What Lightning writes back to MASTER_PORT."""
        return _number("MASTER_PORT", 0)

    @staticmethod
    def detect() -> bool:
        """Never: only the Trainer of coxless chooses it."""
        return False

    def world_size(self) -> int:
        """The number of ranks in this entry."""
        return self._size

    def global_rank(self) -> int:
        """The rank in this entry."""
        return self._rank

    def local_rank(self) -> int:
        """The index of this process's device."""
        return 0 if self._alone else _number("LOCAL_RANK", 0)

    def node_rank(self) -> int:
        """The index of this machine."""
        return 0 if self._alone else _number("GROUP_RANK", 0)

    def set_world_size(self, size: int) -> None:
        """Ignored."""

    def set_global_rank(self, rank: int) -> None:
        """Ignored."""


def arguments_in(entry: Entry, given: dict[str, Any]) -> dict[str, Any]:
    """Return the Trainer's arguments, with devices, strategy and cluster environment as the launcher has them."""
    plugins = given.get("plugins") or []
    plugins = list(plugins) if isinstance(plugins, Iterable) else [plugins]
    plugins = [plugin for plugin in plugins if not isinstance(plugin, ClusterEnvironment)]
    strategy, devices = given.get("strategy", "auto"), given.get("devices", "auto")
    if isinstance(strategy, ParallelStrategy):
        strategy.cluster_environment = None
    arguments = given | {"plugins": [*plugins, EntryEnvironment(entry)]}
    if entry.full_size == 1:
        one = _first_of(devices)
        if devices not in ("auto", "1", one) or given.get("num_nodes", 1) != 1:
            entry.warn_once(
                "devices=%r, num_nodes=%r: this job has one process, so it trains on one device, with the batch of "
                "one rank. Start it with `coxless run --ranks N` for more",
                devices,
                given.get("num_nodes", 1),
            )
        return arguments | {"devices": one, "num_nodes": 1}
    if devices == "auto":
        local = _number("LOCAL_WORLD_SIZE", _number("LOCAL_RANK", 0) + 1)
        arguments |= {"devices": local, "num_nodes": -(-entry.full_size // local)}
    return arguments | {"strategy": "ddp" if strategy == "auto" else strategy}


def _first_of(devices: Any) -> Any:
    if isinstance(devices, str) and "," in devices:
        return [int(devices.partition(",")[0])]
    if isinstance(devices, list | tuple):
        return list(devices[:1])
    return devices if devices in (0, "0") else 1  # Lightning explains why 0 is wrong


def check_devices(entry: Entry, devices: int, nodes: int) -> None:
    """Raise ValueError unless the script asks for as many ranks as the job has when none is missing."""
    if devices * nodes != entry.full_size:
        raise ValueError(
            f"the Trainer has {devices} devices on each of {nodes} nodes, but the job has {entry.full_size} ranks: "
            'make their product that number, or leave devices="auto". To evaluate on one rank, use lightning.Trainer'
        )
