"""Asks the stores of a crew of hosts for the thread that aborts NCCL."""

from __future__ import annotations

from coxless.hosts import CrewOfHosts
from coxless.runtime.iteration import Iteration
from coxless.training.health.lookout import Lookout


class _Hosts:
    """The crew of hosts as its leaders see it: a member is a host."""

    def __init__(self, crew: CrewOfHosts) -> None:
        self._crew = crew
        self.store, self.run_id, self.timing = crew.store, crew.run_id, crew.local.timing

    @property
    def iteration(self) -> Iteration:
        iteration, size = self._crew.iteration, self._crew.local.world.world_size
        assert iteration is not None
        hosts = tuple(member._replace(rank=member.rank // size) for member in iteration.participants[::size])
        return iteration._replace(participants=hosts, holders=iteration.holders[::size], index=iteration.index // size)


class HostLookout(Lookout):
    """Watches the ranks of this host, and the other hosts."""

    def __init__(self, crew: CrewOfHosts) -> None:
        """The connections are made at first use."""
        super().__init__(crew.local)
        self._hosts = _Hosts(crew)  # a lookout refers to its crew only weakly
        self._of_hosts = Lookout(self._hosts)

    def trouble(self) -> str | None:
        """See `Lookout.trouble`."""
        if (trouble := super().trouble()) is not None:
            return f"on this host, {trouble}"
        trouble = self._of_hosts.trouble()
        return trouble and trouble.replace("rank", "host")

    def close(self) -> None:
        """See `Lookout.close`."""
        super().close()
        self._of_hosts.close()
