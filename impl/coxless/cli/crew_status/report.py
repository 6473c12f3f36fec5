"""What a crew does, as answers to the questions of somebody whose job hangs. `coxless status --json` prints it."""

from dataclasses import dataclass
from typing import Literal

from coxless.cli.crew_status.observation import Observation
from coxless.protocol.values import DEAD, LEFT, Member, epoch_start, parse_heartbeat, parse_member
from coxless.runtime.peers.stragglers import stragglers

Heartbeat = Literal["beating", "silent", "dead", "left", "none"]
LATE = 1.0
"""A rank is called silent when its heartbeat is so many seconds late."""


@dataclass(frozen=True, slots=True)
class Process:
    """One process of a rank. What is None is not known."""

    rank: int
    incarnation: str
    host: str | None
    pid: int | None
    takes_part: bool
    """It is in the list of the present iteration."""
    holds_state: bool | None
    """It held the state of the model when the iteration began."""
    iteration: int | None
    """That of its last heartbeat."""
    heartbeat: Heartbeat
    heartbeat_age: float | None
    """For how long (s) there was no new heartbeat, by the clock of whoever looks. See `heartbeat_age_is_exact`."""
    heartbeat_age_is_exact: bool
    """False: the last heartbeat is older than the first look, so this is the least that its age can be."""
    sent_at: float | None
    """When it sent its last heartbeat, by its own wall clock (s since 1970)."""
    arrived: bool | None
    """Whether it is at the barrier. None: it takes no part, or only the number of those who are there is known."""
    arrived_for: float | None
    """For how long (s), as far as somebody has looked."""
    loop_quiet: int | None
    """For how long (s) its training loop had not called the crew, at its last heartbeat. None while it waits for the
    others in `advance`."""
    loop_place: str | None
    """The line of the user's code at which its training loop was then."""
    restart: Literal["pending", "never"] | None
    """What its launcher does since the process has ended. None: no launcher has seen it end."""


@dataclass(frozen=True, slots=True)
class Waiting:
    """What a crew waits for."""

    ranks: tuple[int, ...]
    """The ranks; empty where it is no single one."""
    seconds: float
    """Since when (s), as far as somebody has looked."""
    reason: str
    advice: tuple[str, ...]
    """What somebody can do."""


@dataclass(frozen=True, slots=True)
class Slowest:
    """The rank for which the others wait in each iteration, as all ranks have measured in the last seconds."""

    rank: int
    waited: float
    """For how long (s) the others wait for it, in the middle."""
    step: float
    """How long (s) an iteration takes."""


@dataclass(frozen=True, slots=True)
class Cause:
    """Something that is wrong, as the ranks or the store have reported it."""

    kind: str
    """store_full, store_nearly_full, interface, cut_off, link_down, hung, failing, checkpoint, rank_taken, straggler
    or drift."""
    ranks: tuple[int, ...]
    """Whom it is about; of a link both ends. Empty where it is no single rank."""
    text: str
    advice: str
    """What somebody can do; empty if the text says it."""
    stalls: bool
    """Whether it keeps the crew from making updates now."""


@dataclass(frozen=True, slots=True)
class Savepoint:
    """A committed savepoint."""

    position: int
    age: float
    size: int
    """The bytes of all ranks."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Why all ranks were ended, and what that has cost."""

    rank: int
    reason: str
    """The end of a sentence whose subject is the rank."""
    position: int
    """The step of the foremost rank."""
    savepoint: int | None
    """The step of the last savepoint then, and its age (s). None: there was none yet."""
    age: float | None
    seconds: float | None
    """The pause until all ranks trained again. None: they do not yet, or the pause of the next fault includes it."""
    repeated: int | None


@dataclass(frozen=True, slots=True)
class Savepoints:
    """What a launcher that keeps savepoints has published last. Times are in seconds."""

    positions: tuple[int, ...]
    """Each rank's step. During a restart: the last one that was seen."""
    rate: float | None
    """Steps per second, up to the last step."""
    still: float
    """The time since any rank has made a step."""
    latest: Savepoint | None
    committed: int
    refusal: str | None
    """Why the last savepoint has failed, unless a later one was committed."""
    pause: float
    """What a savepoint costs the slowest rank."""
    every: int | None
    """The steps between two savepoints if they are fixed; else there is an `interval`."""
    interval: float | None
    in_files: bool
    """Some slots are files, for lack of memory."""
    checkpoint: int | None
    """The step of the last one on disk."""
    restarting: float | None
    """The time since a fault, while the ranks do not train again."""
    failures: int
    faults: tuple[Fault, ...]
    """The latest of the `failures`, the oldest first."""
    ended: bool
    machines: tuple[str, ...] | None
    """Those of the last start. This and what follows is None in a job of one machine. Of several, the first publishes,
    and `positions` has only its ranks."""
    world_size: int | None
    """Of the last start."""
    full_size: int | None
    waiting: str | None
    """Why the job does not start."""
    transfers: tuple[str, ...] | None = None
    """Long mirrors, fetches, reads and writes, each with its host, its bytes and the time left."""


State = Literal["empty", "lost", "founding", "running", "waiting", "ended"]


@dataclass(frozen=True, slots=True)
class Report:
    """The answers."""

    store: str
    state: State
    summary: str
    """One sentence."""
    observed: float
    """For how long (s) somebody has looked."""
    keys: int | None
    """How many keys the store holds."""
    run: str | None = None
    protocol: str | None = None
    """The version of the protocol."""
    iteration: int | None = None
    rate: float | None = None
    """Iterations per second."""
    epoch: str | None = None
    committed: int | None = None
    """How many updates were committed, and how many failed, from iteration `counted_from` on: as far back as a process
    that takes part remembers, at its last heartbeat."""
    failed: int | None = None
    counted_from: int | None = None
    world_size: int | None = None
    """How many ranks the crew was set up for."""
    position: int | None = None
    """How many updates are in the model, as `coxless.training` said last."""
    processes: tuple[Process, ...] = ()
    """First those that take part, and then others, by rank."""
    waiting: Waiting | None = None
    slowest: Slowest | None = None
    """None where nobody is much slower than the others, or where it is not known."""
    last_error: str | None = None
    """The last error in a loop body that `coxless.training` caught. It may be old."""
    causes: tuple[Cause, ...] = ()
    """What is wrong, also where the crew goes on. Those from which others may follow come first."""
    savepoints: Savepoints | None = None
    """Of a job with savepoints. Then `rate`, `position` and `world_size` are about the ranks and their steps, and the
    fields about the crew are empty, since its members are only the launchers."""
    spares: tuple[str, ...] = ()
    """The hosts of the launchers that wait for a place."""


def processes_of(seen: Observation) -> tuple[Process, ...]:
    """Describe everybody whom the store knows: who takes part, and of each other rank the newest process."""
    look = seen.look
    record = look.record
    # Only an epoch in which every member holds the state goes on for a second iteration.
    kept = record is not None and record.iteration > epoch_start(record.epoch)
    holds = {listed.member: listed.holds or kept for listed in look.members}
    newest: dict[int, Member] = {}
    noted = [parse_member(note.member) for note in look.notes.values()]  # the heartbeat of a dead one is deleted soon
    for member in (*look.heartbeats, *(signature.member for signature in look.signatures), *noted):
        if member not in holds:
            newest[member.rank] = max(member, newest.get(member.rank, member))
    present = {member.rank: member for member in holds}
    others = [m for rank, m in newest.items() if rank not in present or m.replaces(present[rank])]
    return tuple(_process(seen, member, holds.get(member)) for member in [*sorted(holds), *sorted(others)])


def _process(seen: Observation, member: Member, holds: bool | None) -> Process:
    look = seen.look
    note = look.notes.get(member.rank)
    if note is not None and note.member != str(member):
        note = None  # that of another process of this rank
    text, since = seen.beats.get(member, (None, seen.at))
    beat = None if text is None else parse_heartbeat("", text)
    sent = None if beat is None or isinstance(beat, str) else beat
    age = None if sent is None else seen.at - since
    interval = 5.0 if note is None else note.heartbeat_interval
    heartbeat: Heartbeat = "none" if age is None else "silent" if age > interval + LATE else "beating"
    if beat == DEAD:
        heartbeat = "dead"
    elif beat == LEFT:
        heartbeat = "left"
    arrived = None
    if holds is not None and (seen.arrived or not look.counted):
        arrived = member in seen.arrived
    return Process(
        rank=member.rank,
        incarnation=member.incarnation,
        host=None if note is None else note.host,
        pid=None if note is None else note.pid,
        takes_part=holds is not None,
        holds_state=holds,
        iteration=None if sent is None else sent.iteration,
        heartbeat=heartbeat,
        heartbeat_age=age,
        heartbeat_age_is_exact=seen.has_beaten(member),
        sent_at=None if sent is None else sent.wall_clock,
        arrived=arrived,
        arrived_for=seen.at - seen.arrived[member] if member in seen.arrived else None,
        loop_quiet=None if note is None or note.waits else note.quiet,
        loop_place=note.place or None if note is not None else None,
        restart="never" if member.rank in look.abandoned else "pending" if str(member) in look.restarted else None,
    )


def slowest_of(seen: Observation) -> Slowest | None:
    """Name the rank that waits least for the others, if these wait much longer."""
    found = stragglers([member for member, _ in seen.look.members], seen.look.notes)
    return Slowest(found[0].member.rank, found[0].waited, found[0].step) if found else None
