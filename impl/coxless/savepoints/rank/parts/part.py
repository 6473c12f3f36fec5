"""The interface of the engine's parts, and what they get in each phase."""

from collections.abc import Callable
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, NamedTuple, Protocol

from coxless._internal.state.changes import Change
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.loops.engine import Moment, Tree
from coxless.savepoints.rank.loops.feeds import Feed, Opened
from coxless.savepoints.rank.resizing.old_ranks import OldRanks
from coxless.savepoints.rank.resizing.resized import Resized
from coxless.savepoints.rank.resumes.check import Context
from coxless.savepoints.rank.state.tensors import Saved
from coxless.savepoints.trees import SHARED


class Draft(NamedTuple):
    """A savepoint that the parts fill in."""

    own: Tree
    """The small state of this rank. It has the position of the loops already."""
    shared: Tree
    """The large state, in which ranks may have equal tensors."""
    moment: Moment
    loop: tuple[Feed, Opened] | None
    """The pass at whose `next` the savepoint is."""


class LoopStart(NamedTuple):
    """A loop that begins. No part may keep its frame beyond the resume point."""

    depth: int
    name: str
    variables: Variables
    frame: FrameType | None
    """None for the loop of a framework."""
    constants: Callable[[], dict[str, str]] = dict
    """Gives the numbers that the loop can read, by name, as a message prints them."""
    readable: Callable[[], dict[str, Any]] = dict
    """Gives the variables and fields that the loop can read and does not assign, by name."""


class Place(Protocol):
    """A variable, an attribute or an entry."""

    @property
    def path(self) -> str:
        """Its name, which is the same in each start."""


@dataclass
class Resume:
    """The savepoint that is being restored, from `track` to the resume point."""

    saved: Saved
    own: Tree
    """A copy of `Draft.own`, which the parts may adapt."""
    old: OldRanks | None
    resized: Resized | None
    """Both are None unless the number of ranks has changed."""
    context: Context = field(default_factory=Context)
    """What the parts have found out for the check."""
    loop: tuple[Feed, Opened] | None = None
    load_variables: Callable[[], None] = lambda: None
    """Both are set at the resume point."""
    has_read_batches: bool = False
    """Whether a loader has run the script's code on the way to its position."""
    amendments: dict[str, Any] = field(default_factory=dict)
    """The values that replace restored ones in a new launch, by the path of their `Place`."""

    def amend(self, place: Place, change: Change, value: Any = None) -> None:
        """Put a change into the table. If it applies, the place gets this value, or by default the new one."""
        self.context.note(change)
        if change.applies:
            self.amendments[place.path] = change.now if value is None else value

    @property
    def shared(self) -> Tree:
        """`Draft.shared`. Its tensors are views of the slots."""
        return self.saved.tree[SHARED]  # type: ignore[no-any-return]


class Part:
    """One kind of state. Each method is a phase, which all parts pass before the next begins.

    A phase of a resume raises StateMismatchError if the savepoint does not fit.
    """

    observes = ""
    """If the part restores nothing: what it does, for a warning. After any other error it is then left out."""

    def load(self, resume: Resume) -> None:
        """Within `track`: restore what the rest of the set-up may read."""

    def attach(self, resume: Resume | None) -> None:
        """At the end of `track`: begin to follow the objects. This phase may make collectives."""

    def end_set_up(self, resume: Resume | None) -> None:
        """Just before the first loop: look at what the script has built."""

    def preload(self, resume: Resume) -> None:
        """Restore the large state as far as it fits, since code of the script runs before the resume point."""

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Watch what a loop can reach."""

    def restore(self, resume: Resume) -> None:
        """At the resume point: restore all."""

    def settle(self, resume: Resume) -> None:
        """Undo the side effects of `restore`, which has run datasets and `load_state_dict` methods."""

    def verify(self, resume: Resume) -> None:
        """Compare the result with the savepoint, and note the findings. This phase changes no state."""

    def amend(self, resume: Resume) -> None:
        """Make and log the changes by which a new launch departs from its savepoint."""

    def save(self, draft: Draft) -> None:
        """Add the state to a savepoint."""
