"""The state of one process in the model of the library's protocol, and the names of the store keys that it uses."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from coxless_model.spec.store import Kept, Key, Operation
from coxless_model.spec.values import Epoch, Member, Members, Record, Signatures, names, newer


class Setting(NamedTuple):
    """The configuration of the protocol's model: the job's size and length, and any changes to protocol steps."""

    ranks: int
    min_ranks: int
    iterations: int
    """The last iteration of the model. A process that learns its decision is done."""
    lag: int = 99
    """How many key deletions a process may put off while it goes on with its steps.

    With 0 it cleans up before its next step. The other processes never wait for that.
    """
    missing: tuple[str, ...] = ()
    """The names of the guards (safety measures) that are switched off. Empty in the correct protocol."""
    variants: tuple[tuple[str, Callable[[int, Process, Move], Move]], ...] = ()
    """A user's changes to the protocol: pairs of a step's name and a function that replaces that step's move."""

    def guards(self, guard: str) -> bool:
        """Return whether the safety measure of this name is switched on."""
        return guard not in self.missing


class Process(NamedTuple):
    """The immutable state of one process of a rank: its next step, and what it knows."""

    at: str
    """The name of its next step."""
    conn: int
    """The store instance that the process is connected to; BROKEN after a message was lost."""
    me: Member | None = None
    record: Record | None = None
    """The latest decision that the process has accepted, exactly as last read. R in docs/protocol.md."""
    members: Members | None = None
    """The membership list of `record`, or None while it has not been read. L in docs/protocol.md."""
    member: bool = False
    """Whether the process takes part in the iteration of `record`. Otherwise it is waiting to join."""
    flag: str = "j"
    """The process's vote at this barrier, as in `Signature.flag`; empty while it trains."""
    holds: bool = False
    """Whether the process has the model state. `flag` disagrees only if a safety measure is switched off."""
    signed: bool = False
    full: bool = False
    """Whether the process knows that all members have arrived at the barrier."""
    mode: str = ""
    """Why the process takes its next step, for steps that can continue in several ways."""
    pending: Record | None = None
    """The newer decision whose membership list is yet to be read. During a restore, the older one in the store."""
    signatures: Signatures = ()
    unheard: tuple[Member, ...] = ()
    """The missing members whose heartbeats the process has yet to read."""
    suspected: tuple[Member, ...] = ()
    beating: bool = False
    """Whether a missing member has a live heartbeat, so that this attempt cannot decide the next iteration."""
    proposal: Record | None = None
    rival: Member | None = None
    """A newer process of the same rank that this process has seen."""
    renewal: int = 0
    """What the process adds to its rank's incarnation counter to get a number above that of `rival`."""
    wrote: tuple[Epoch, ...] = ()
    """The membership lists that the process has written at this barrier, in order."""
    queue: tuple[Key, ...] = ()
    """The store keys that the process has yet to delete."""
    join_timeout: bool = False
    kept: tuple[Kept, ...] = ()
    """Outdated values that the store may return to this process, oldest first. Only stale_reads.py looks at them."""
    renewing: bool = False
    """Whether the connection broke while the process took a new number, so that the counter may include that number."""

    @property
    def k(self) -> int:
        """The number of the latest iteration that the process has accepted as decided."""
        assert self.record is not None
        return self.record.iteration


BROKEN = -1
RUN_OVER = ("done", "stopped", "left")
NAMING = ("take_incarnation", "renew_incarnation")
"""The steps in which a process takes a number from its rank's counter."""


class Move(NamedTuple):
    """One way to take a step: a store operation, and a function from its reply to the process's next state."""

    name: str
    op: Operation
    then: Callable[[Any], Process]
    note: str = ""
    cost: str = ""
    """The kind of fault that this move is, as a field of `Budgets`; empty if the move is no fault."""


Moves = Iterator[Move]


def constantly(after: Process) -> Callable[[Any], Process]:
    """Return a callback that ignores the store's reply and always gives `after` as the process's next state."""
    return lambda _: after


def start(conn: int) -> Process:
    """Return the initial state of a newly started process.

    `conn` identifies the store server that it connects to, by the number of times that the server has restarted.
    """
    return Process("take_incarnation", conn)


def members_key(setting: Setting, epoch: Epoch) -> Key:
    return ("members", epoch) if setting.guards("content_addressed") else ("members", (epoch.since,))


def count_key(setting: Setting, k: int) -> Key:
    return ("count", k) if setting.guards("fresh_count") else ("count", 0)


def arrived_key(setting: Setting, k: int) -> Key:
    return ("arrived", k) if setting.guards("fresh_arrived") else ("arrived", 0)


def full_key(setting: Setting, k: int) -> Key:
    return ("full", k) if setting.guards("fresh_full") else ("full", 0)


def barrier_keys(setting: Setting, k: int) -> tuple[Key, ...]:
    """Return the three store keys of the barrier that ends iteration k."""
    return (count_key(setting, k), full_key(setting, k), arrived_key(setting, k)) if k >= 0 else ()


def at_barrier(p: Process, at: str, **changes: Any) -> Process:
    """Return process `p` with `at` as its next step, its scratch fields reset, and the field values in `changes` set.

    The scratch fields belong to one attempt to decide the next iteration, such as the votes read and the proposal.
    """
    forgotten: dict[str, Any] = {
        "mode": "",
        "pending": None,
        "signatures": (),
        "unheard": (),
        "suspected": (),
        "beating": False,
    }
    return p._replace(**{**forgotten, "proposal": None, "rival": None, "renewal": 0, "at": at, **changes})


def newest_of_my_rank(p: Process, others: Iterable[Member]) -> Member | None:
    """Return the newest process in `others` that has the same rank as `p` and is newer than `p`, or None if none is."""
    assert p.me is not None
    me = p.me
    return max((member for member in others if newer(member, me)), default=None)


def predecessor(p: Process, me: Member) -> Member:
    """Return the member of `p`'s membership list that has the same rank as the identity `me`, or `me` if none has.

    Only a mutant uses this: without the safety measure `own_name`, a restarted process votes as its predecessor.
    """
    return next((member for member in names(p.members or ()) if member.rank == me.rank), me)


def votes(p: Process) -> Iterator[tuple[str, str, str]]:
    """Yield each vote that a process may cast on its training step, as (vote, remark for the trace, kind of fault).

    The vote is "o" (the step worked), "f" (it failed) or "j" (the process lacks the model state). The other two are
    empty unless the step fails now. A process that has voted already keeps its vote.
    """
    if p.flag:
        yield p.flag, "", ""
    else:
        if p.at != "arrive":
            yield "o", "", ""
        yield "f" if p.holds else "j", "the step failed", "failed_votes"


def vote(p: Process, flag: str) -> Process:
    """Return the process's state with `flag` as its vote on the training step.

    The vote "o" (the step worked) also records that the process holds the model state.
    """
    return p._replace(flag=flag, holds=p.holds or flag == "o")


def nonces(setting: Setting, p: Process) -> Iterator[tuple[int, str]]:
    """Yield each nonce (random tie-breaker) that a new process's identity may get, with a remark for the trace.

    The nonce matters only after the store has lost its data, when two processes of a rank can get the same incarnation
    number. The model assumes that nonces never repeat, and tries both a higher and a lower one than any before the
    loss. Otherwise it yields 0.
    """
    if p.conn == 0 or not setting.guards("nonce"):
        yield 0, ""
    else:
        yield p.conn, "a higher nonce"
        yield -p.conn, "a lower nonce"
