"""What the launchers of a start tell each other directly, and what they answer."""

from enum import StrEnum, auto
from typing import NamedTuple, get_args

from coxless._internal.codec import Decoder, message
from coxless.savepoints.faults import Raised
from coxless.savepoints.machine import Saved


class Halt(NamedTuple):
    """Why a start is over, on all machines."""

    linger: float = 0.0
    """Seconds for which the ranks may run on, to show whether they come to the same error."""
    rank: int = 0
    timeout: Raised | None = None
    """The error of that rank, if its collective has timed out."""
    finished: bool = False
    overdue: bool = False
    """The set-up or the resume has exceeded its deadline."""
    whole: int = -1
    """The tick of a round that is known to be whole on all machines."""


@message
class Fence:
    """Hold each rank at its next boundary, until `Request`."""

    last: bool


@message
class Request:
    """Lift the fence, and take a savepoint at the first boundary from this tick on."""

    tick: int
    last: bool = False
    """The ranks stop there."""
    urgent: bool = False
    """A machine has got SIGTERM."""


@message
class WantLast:
    """To the first machine: the sender has got SIGTERM."""


@message
class Expect:
    """To the machine before the sender, which has written at this tick and wants to mirror it."""

    tick: int


@message
class Announce:
    """The first machine's step at a tick. With uneven inputs the machines count differently."""

    tick: int
    step: int


@message
class Abort:
    """The sender will never vote for the savepoint at this tick."""

    tick: int
    reason: str


@message
class Archive:
    """Write your parts of this savepoint to the checkpoint folder."""

    saved: Saved


@message
class Archived:
    """The checkpoint is complete. Only the machine that has written the last part knows."""

    saved: Saved


@message
class EndStart:
    """End the ranks. The crew would tell that too, but not during a vote."""

    halt: Halt


@message
class Poll:
    """Asks only for the `Status`."""


@message
class AtPrompt:
    """A rank waits for the user's input, so no rank of the job hangs."""


Notice = Fence | Request | WantLast | Expect | Announce | Abort | Archive | Archived | EndStart | Poll | AtPrompt


@message
class Status:
    """The answer to a notice, of one machine or reduced over several."""

    fence: int
    """A tick that no rank has reached; NEVER if some are not held at a fence."""
    finished: bool
    has_round: bool
    whole: tuple[int, str] | None
    """The tick and the place in the script of a round that is whole on all."""
    resting: bool
    """Some machine cannot begin a checkpoint now."""
    silent: tuple[int, ...]
    """The places of up to two machines with a rank that runs and has not failed."""
    reading: bool
    """Some rank reads its savepoint from another machine."""
    loads: int
    """How many savepoints all ranks have loaded in this start."""

    def reduced(self, other: Status) -> Status:
        """The status of the machines of both."""
        return Status(
            max(self.fence, other.fence),
            self.finished and other.finished,
            self.has_round or other.has_round,
            self.whole if self.whole == other.whole else None,
            self.resting or other.resting,
            (self.silent + other.silent)[:2],
            self.reading or other.reading,
            min(self.loads, other.loads),
        )


class Obstacle(StrEnum):
    """Why a machine does not apply a notice."""

    START_ENDED = auto()
    TICK_PASSED = auto()


@message
class Refused:
    """The answer to a notice that comes too late. reason: for the log."""

    obstacle: Obstacle
    reason: str


decode = Decoder(*get_args(Notice), Status, Refused)
