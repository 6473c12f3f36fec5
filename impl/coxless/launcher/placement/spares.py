"""Which node rank a launcher takes, or whether it waits as a spare. This does no I/O.

The store may still hold the keys of an earlier job with the same name. So a value belongs to this job only if it was
seen to change, or if the launchers say that all have come.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from coxless.launcher.placement import how_to_grow
from coxless.launcher.placement.nodes import ADMITS, BEAT, FIXED, MET, NOT_STARTED, STOPPING, Launcher, Left
from coxless.protocol.version import __version__


class Sight(NamedTuple):
    """The keys of the node ranks, as a launcher without one has read them."""

    first: Mapping[int, str | None]
    now: Mapping[int, str | None]
    silent: Collection[int] = ()
    """Those that have not changed for the heartbeat timeout."""

    @property
    def held(self) -> dict[int, Launcher]:
        """The launchers that may be alive."""
        found = {node: Launcher.parse(text) for node, text in self.now.items() if node not in self.silent}
        return {node: launcher for node, launcher in found.items() if launcher}

    @property
    def live(self) -> dict[int, Launcher]:
        """Those that have given a sign of life, and go on."""
        held = self.held.items()
        return {node: each for node, each in held if self.now[node] != self.first[node] and STOPPING not in each.flags}

    @property
    def all_came(self) -> bool:
        """Whether no machine is merely late."""
        return bool(self.live) and all(MET in each.flags for each in self.held.values())

    @property
    def current(self) -> dict[int, str | None]:
        """The keys that are known to be this job's."""
        all_came = self.all_came
        return {node: text for node, text in self.now.items() if all_came or text not in (None, self.first[node])}


def check_size(me: Launcher, sight: Sight) -> None:
    """Raises ValueError if a live launcher has another idea of the job's size."""
    for other in sight.live.values():
        if (other.nodes, other.ranks) != (me.nodes, me.ranks):
            raise ValueError(
                f"the launcher on {other.host} runs {other.ranks} ranks on each of {other.nodes} machines, and this "
                f"one {me.ranks} on each of {me.nodes}: give the same --nnodes and --nproc-per-node everywhere. "
                + how_to_grow(me.ranks, other.nodes * other.ranks)
            )


def check_release(me: Launcher, sight: Sight) -> None:
    """Raise ValueError if this spare's coxless version is incompatible with the running job's.

    The check passes if any launcher of the job is compatible, or if none is known to be alive.
    """
    if sight.live and all(each.oldest_peer != me.oldest_peer for each in sight.held.values()):
        other = next(iter(sight.live.values()))
        raise ValueError(
            f"this spare ends: the job on {other.host} has release {other.oldest_peer or 0} or a later one, which "
            f"cannot work with coxless {__version__} here: install one release on all machines"
        )


def candidates(sight: Sight, wanted: int | None, *, fixed: bool) -> list[int] | None:
    """The node ranks that a newcomer may take, the best first. Empty: it has to watch on. None: it is a spare."""
    held, live = sight.held, sight.live
    if fixed and wanted is not None:
        # Between two launchers that were given one number, the claims to the ranks decide.
        if wanted in sight.now and (wanted not in held or FIXED in held[wanted].flags):
            return [wanted]
        return None if wanted in live or wanted not in sight.now else []
    free = [node for node in sight.now if node not in held]
    if len(live) == len(sight.now):
        return None
    return sorted(free, key=lambda node: (Launcher.parse(sight.now[node]) is not None, node != wanted, node))


def vacancies(sight: Sight, join_timeout: float) -> list[int]:
    """The node ranks that a spare may take while the job goes on."""
    current, held = sight.current, sight.held
    overdue = any(each.beat * BEAT >= join_timeout for each in sight.live.values())

    outlives_failures = bool(sight.live) and all(ADMITS in each.flags for each in held.values())

    def vacant(node: int) -> bool:
        if node not in current:
            return overdue and node in sight.silent
        left = Left.parse(current[node])
        if left is None or left.code == NOT_STARTED:
            return node in sight.silent
        return left.vacates or (left.code != 0 and outlives_failures and node in sight.silent)

    return [node for node in sight.now if node not in held and vacant(node)]


def outcome(sight: Sight) -> int | None:
    """The exit code of a spare if the job has ended: 0 if it has finished, else that of a launcher."""
    ends = [left for text in sight.current.values() if (left := Left.parse(text)) and left.code != NOT_STARTED]
    if any(left.code == 0 and not left.vacates for left in ends):
        return 0
    return (min(left.code for left in ends) or 1) if ends and not sight.held else None
