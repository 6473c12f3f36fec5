"""Determines which ranks run on this machine, and the address of their store.

Start with `translation.py`, which makes a `Placement` of flags and variables without any I/O. What only the store can
tell is left to `launcher.rendezvous`: `nodes.py` has its keys, and `spares.py` its decisions.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta

from coxless.stores.address import TcpAddress


@dataclass(frozen=True)
class Rendezvous:
    """The settings for the rendezvous of several machines' launchers: their number, and where the store runs."""

    nodes: int
    least: int
    """The fewest machines with which the job may run: MIN of `--nnodes MIN:MAX`."""
    node: int | None
    """This machine's node rank, if it is given. A fixed one of `nodes` or more makes it a spare."""
    fixed: bool
    """Whether the machine must have that node rank. Otherwise it takes a free one."""
    endpoint: TcpAddress | None = None
    """Where one of the launchers runs the store; None: there is a store already."""
    serves: bool | None = None
    """Whether this launcher runs the store; None: if the endpoint is an address of this machine."""
    listen: str | None = None
    """The address to listen on; None: that of the endpoint."""
    patience: timedelta | None = None
    """How long to wait for the store; None: the default."""


@dataclass(frozen=True)
class Placement:
    """Which ranks `coxless run` starts on this machine, and where their store is, as its flags and variables say.

    The first seven fields are arguments of `Supervisor`.
    """

    ranks: int
    first_rank: int = 0
    world_size: int | None = None
    store: str | None = None
    host: str = "127.0.0.1"
    port: int = 0
    run_id: str | None = None
    rendezvous: Rendezvous | None = None
    """If there is one, it settles `store` and `first_rank`."""
    ranks_given: bool = True
    restarts: int | None = None
    grace: timedelta | None = None
    defaults: Mapping[str, str] = field(default_factory=dict)
    """Variables for the ranks, unless they are set."""
    notes: tuple[str, ...] = ()
    """What the user should be told."""
    numa_binding: str | None = None
    """The mode by which torch chooses each rank's CPUs."""

    @property
    def all_ranks(self) -> int:
        """The world size: as given, or else this machine's last rank plus one."""
        return self.world_size or self.first_rank + self.ranks

    @property
    def alone(self) -> bool:
        """Whether all ranks of the job run on this machine."""
        return self.all_ranks == self.ranks


def how_to_grow(ranks: int, first_rank: int) -> str:
    """The sentence of an error that says how a launcher adds its ranks to a job that has all its machines."""
    return (
        f"To add this machine to a running job on DataParallel, give `--ranks {ranks} --first-rank {first_rank} "
        "--store HOST:PORT` with the job's store, in place of torchrun's flags"
    )
