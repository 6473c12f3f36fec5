"""All keys in the store.

The key of a barrier contains its iteration, and that of a heartbeat its incarnation, so a stale key is never taken for
a current one. The connection puts the prefix of the run before each name (run_identity.py).
"""

import re

RUN = "coxless_run"
"""The name of the run that uses this store. This key does not begin with the run (run_identity.py)."""

REGISTER = "global_iteration_counter"
"""The register: the one key at which everything is decided. It is never deleted."""

PROBE = "?probe?"
"""A value that no key ever holds: compare_set(key, PROBE, PROBE) reads a key in one round trip and never blocks."""

RELEASE = "global_iteration_barrier_kind"
"""The release of the ranks. It is also kept without the prefix of the run; peers/releases.py explains the name."""

BARRIER_KIND = "barrier_kind"
"""How the crew on this store waits at its barriers: COMMAND or EMULATED. The first rank that joins writes it, and the
others have to do the same."""
COMMAND, EMULATED = "command", "emulated"

ADDED, OPENED = ":added", ":open"
"""Endings for a store without the barrier command. There the count is kept under its key with the first ending, and the
last to arrive sets the key with the second. They are apart from the command's count: an `add` there would let through
whoever is blocked in the command, although a member is still missing."""

_barrier = re.compile(r"global_iteration_barrier:(0|[1-9][0-9]{0,17}):(?:count(?::added|:open)?|full|arrived)")


def incarnation(rank: int) -> str:
    """The counter of the processes that the rank has had."""
    return f"rank_{rank}_incarnation"


def abandoned(rank: int) -> str:
    """The mark of a rank that nobody will start again (abandoned_ranks.py). Nobody waits for it."""
    return f"given_up_{rank}"


def members(epoch: str) -> str:
    """The membership list of an epoch."""
    return f"global_iteration_members:{epoch}"


def count(iteration: int) -> str:
    """How many members have arrived at the barrier of this iteration."""
    return f"global_iteration_barrier:{iteration}:count"


def full(iteration: int) -> str:
    """The wake: set once the iteration after this one is decided, for those who wait."""
    return f"global_iteration_barrier:{iteration}:full"


def arrived(iteration: int) -> str:
    """The signatures: who is at the barrier of this iteration and has something to say."""
    return f"global_iteration_barrier:{iteration}:arrived"


def barrier(iteration: int) -> tuple[str, str, str]:
    """Every key of one barrier."""
    return (count(iteration), full(iteration), arrived(iteration))


def heartbeat(member: object) -> str:
    """The member's heartbeat, or the mark that it is dead or has left. `member` is a `Member` or its text."""
    return f"heartbeat_{member}"


def process_note(rank: int) -> str:
    """What the newest process of the rank says of itself (notes.py)."""
    return f"process_of_rank_{rank}"


def eviction(rank: int) -> str:
    """Why the crew last went on without a live process of the rank (notes.py)."""
    return f"eviction_of_rank_{rank}"


def published(name: str) -> str:
    """A text that a rank has published (`Crew.publish`)."""
    return f"published:{name}"


def without_ending(key: str) -> str:
    """The key of the protocol that this key is a part of."""
    return key.removesuffix(ADDED).removesuffix(OPENED)


def is_rare(key: str) -> bool:
    """Whether an iteration without trouble leaves no such key: then nobody signs, and nobody has to be woken."""
    return key.startswith("global_iteration_barrier:") and key.endswith((":full", ":arrived"))


def iteration_of_barrier(key: str) -> int | None:
    """Which iteration's barrier a key belongs to; None for another key."""
    match = _barrier.fullmatch(key)
    return None if match is None else int(match.group(1))
