"""What a rank asks its launcher. A `Call[R]` is answered by an `R`."""

from typing import Any, NamedTuple

from coxless._internal.codec import Decoder, message
from coxless.savepoints.faults import Raised
from coxless.savepoints.machine import Saved
from coxless.savepoints.messages import Result
from coxless.savepoints.slots import Base
from coxless.savepoints.vitals import Replica


class Call[R]:
    """A message from a rank."""


class Owners(NamedTuple):
    """By name, the local rank that copies a tensor which several have."""

    version: int
    ranks: dict[str, int]


@message
class Done:
    """The answer that says nothing."""


@message
class Welcome:
    """A rank's place in the start. The descriptor of the page comes with it, unless there is a `refusal`."""

    refusal: str = ""
    rank: int = 0
    row: int = 0
    size: int = 0
    full_size: int = 0
    every: int | None = None
    keep_every: int | None = None
    may_shrink: bool = False
    launch: str = ""
    restarted: bool = False
    drills: bool = False
    began: float = 0.0
    resume: Saved | None = None
    reads_remotely: bool = False
    released: str | None = None
    checkpoint: str = ""
    """The path of the checkpoint folder, or its URL without credentials."""


@message
class Hello(Call[Welcome]):
    """The first message of a connection."""

    start: str
    rank: str | None
    """As in the environment, and so is `world_size`."""
    world_size: str | None
    only_asks: bool
    seeded: bool = False
    """The process has got its share of the job's entropy."""


@message
class Grant:
    """Whether the rank writes a savepoint at its boundary."""

    waited: float
    step: int
    slot: int | None
    """None: it goes on without."""
    number: int
    owners: Owners | None


@message
class Ask(Call[Grant]):
    """The rank is at a boundary. See `lifecycle.events.Asked`."""

    tick: int
    step: int
    plan: int
    wanted: bool
    final: bool


@message
class Surveyed:
    """The owners, and the seconds for which the rank has waited for the other surveys."""

    owners: Owners
    waited: float = 0.0


@message
class GetOwners(Call[Surveyed]):
    """Asks for the owners that an earlier start has found."""


@message
class Survey(Call[Surveyed]):
    """The checksum and the bytes of each tensor that has no owner yet, and whether it is frozen."""

    tick: int
    tensors: dict[str, tuple[str, int, bool]]


@message
class Descriptor:
    """Comes with a file, or says why there is none."""

    reason: str = ""
    in_memory: bool = False


@message
class Reserve(Call[Descriptor]):
    """Asks for a slot with room for so many bytes."""

    slot: int
    size: int


@message
class ReserveBase(Call[Descriptor]):
    """Names the base of the savepoint that the rank writes. A file to fill comes only if the machine lacks it."""

    base: Base | None


@message
class SealBase(Call[Done]):
    """The rank has filled that file."""

    base: Base


@message
class Written(Call[Done]):
    """The rank's copy is complete."""

    shared: dict[str, tuple[int, str]]
    place: str
    pause: float
    size: int
    plan: int
    replicas: tuple[Replica, ...] = ()
    at_exit: bool = False
    """The process is ending, and the copy counts only if it ends well. Python's `atexit` does not learn the code."""


@message
class NotWritten(Call[Done]):
    """The rank's copy has failed."""

    reason: str


@message
class Latest:
    """The last committed savepoint."""

    saved: Saved | None


@message
class GetCommitted(Call[Latest]):
    """Asks from where a fault would resume."""

    waits: bool
    """For the decision of an open round, up to some seconds."""


@message
class GetLast(Call[Latest]):
    """A training is over, and the rank waits for the decision of its last round."""


@message
class Extents:
    """Where a slot lies in the descriptors: the index, offset and length of each piece. Empty: on another machine."""

    pieces: tuple[tuple[int, int, int], ...]
    """If the slot has a base, the descriptor of that comes last."""


@message
class Open(Call[Extents]):
    """Asks for a rank's slot of the savepoint to resume."""

    rank: int


@message
class Read(Call[Descriptor]):
    """Asks for bytes of a slot on another machine."""

    rank: int
    offset: int
    length: int


@message
class Loaded(Call[Done]):
    """The rank has read its share of a savepoint, and waits while other ranks read theirs."""


@message
class Running(Call[Done]):
    """The rank has resumed, or begun to train."""

    earlier_step: int | None = None
    """The step from which it goes on, if the savepoint has only the last weights of its own step."""


@message
class Watch(Call[Done]):
    """Asks for two files: for the snapshots of the rank's sampler, and for the stack that a signal makes it write."""

    pid: int = 0
    """The launcher fills it in."""


@message
class Timeout(Call[Done]):
    """The longest timeout of the script's collectives."""

    seconds: float


@message
class Failed(Call[Done]):
    """The script has raised an error."""

    error: Raised


@message
class Refuse(Call[Done]):
    """The script cannot train with this world size. No answer comes."""

    reason: str


@message
class RolledBack:
    """Why the checkpoints cannot be kept; "" if they are."""

    failure: str = ""


@message
class RollBack(Call[RolledBack]):
    """A Trainer leaves the savepoint for the file that this argument names."""

    argument: str


@message
class GetExitPipe(Call[Done]):
    """Asks for the pipe that takes this process's exit code. Only a process behind a wrapper gets one."""

    pid: int = 0
    """The launcher fills it in."""


@message
class Finished(Call[Done]):
    """The script has run to its last line."""


@message
class Noted:
    """Whether `--drill` wants the rank to kill itself now."""

    drill: bool = False


@message
class Fingerprint(Call[Noted]):
    """What the rank has seen in the step after a savepoint."""

    savepoint: int
    entries: dict[str, Any]
    complete: bool


@message
class Expected:
    """The fingerprint of the first run."""

    entries: dict[str, Any]


@message
class GetExpected(Call[Expected]):
    """Asks for a rank's fingerprint of the step after a savepoint."""

    savepoint: int
    rank: int


@message
class Checked(Call[Done]):
    """How the first step of the resume compares with the first run."""

    result: Result
    reason: str
    changed: str = ""
    """The values that the set-up has computed differently this time, as a list for the log."""


@message
class Differs(Call[Done]):
    """A resume differs from a run without faults, or would. An answer comes only with `--allow-inexact`."""

    reason: str


@message
class Untracked(Call[Done]):
    """State that `--state explicit` does not save. findings: a sentence with the remedy, by the variable's name."""

    findings: dict[str, str]


decode = Decoder(*globals().values())
