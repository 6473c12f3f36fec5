"""What the tracked loops need of whoever takes their savepoints."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any, NamedTuple, Protocol

from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.loops.feeds import Feed, Opened
from coxless.savepoints.rank.loops.gradients import Gradients

Tree = dict[str, Any]
OTHER_HOOKS = (
    "The model has %d hooks, and had %d before the fault, so results can differ: what an earlier iteration has "
    "registered or removed is not restored. Register a hook once where the model is built, and let it read a variable "
    "that the loop sets."
)


class Moment(NamedTuple):
    """The small state at one moment."""

    settings: Tree
    objects: Tree
    generators: Tree
    large: Tree
    """The state of the large objects. It is not copied, and good only until the script goes on."""


class HeadEdits:
    """Finds the edits that act through the head of an iteration. The base finds none."""

    has_used_later_weights = False

    def begin_head(self) -> None:
        """A resume is about to run a head again."""

    def hook(self, *, is_faithful: bool) -> AbstractContextManager[None]:
        """Return the context for a framework's hook, which is a head too."""
        return nullcontext()

    def end_head(self, depth: int, restore: Callable[[], None], *, has_skipped: bool) -> None:
        """The head has come to the loop that resumes. restore: loads the variables that it had there."""
        restore()


class Engine(Protocol):
    """Takes savepoints of the tracked objects, and restores one."""

    feeds: dict[int, Feed]
    """By the id of the loader."""
    count: int
    """The boundaries so far."""
    resized: bool
    """Whether the savepoint to resume had another number of ranks."""
    restores_variables: bool
    """False with explicit state."""
    has_later_weights: bool
    """Whether `load_weights` has loaded any."""

    @property
    def resumed(self) -> Tree | None:
        """The private state to resume, until the script has come to that point."""

    @property
    def gradients(self) -> Gradients:
        """The optimizers' steps."""

    @property
    def heads(self) -> HeadEdits:
        """Hears of the heads that run again."""

    def carried(
        self, frame: FrameType, place: tuple[int, str], left_alone: Iterable[object], warn: Callable[..., None]
    ) -> Variables:
        """The variables of a loop that begins in this frame. place: its depth, and its name within its body."""

    def reached(self, iterations: list[int], *, last: bool) -> bool:
        """The script is at a boundary, after so many iterations of each active loop. Returns whether `take` is due.

        last: the outermost loop ends here.
        """

    def moment(self) -> Moment:
        """Copy the small state."""

    def take(self, moment: Moment, position: Tree, loop: tuple[Feed, Opened] | None) -> None:
        """Take a savepoint.

        Args:
            moment: The present one.
            position: The part of the private state that says where the script is.
            loop: The pass at whose `next` this is.
        """

    def generators(self) -> Tree:
        """Copy the random generators."""

    def load_generators(self, state: Tree) -> None:
        """Undo `generators`."""

    def load_weights(self) -> None:
        """Load the large state, once, since the script's code is going to run before the resume point."""

    def load_moment(self, moment: Moment) -> None:
        """Restore the small state, so that the head of an iteration can run again."""

    def resume(self, loop: tuple[Feed, Opened] | None, load_variables: Callable[[], None]) -> None:
        """The script is at the resume point: restore all. Raises StateMismatchError.

        load_variables: is called first, and again if a loader has changed something on its way to its position.
        """

    def loop_ended(self, *, outermost: bool) -> None:
        """A range, or a pass that has trained, is over."""

    def loop_skipped(self) -> None:
        """A resume has skipped a completed loop, and restored its variables."""


def own_pass(loop: tuple[Feed, Opened] | None, feed: Feed) -> Opened | None:
    """The pass of a savepoint, if it is over this loader."""
    return loop[1] if loop is not None and loop[0] is feed else None


def opening_of(moment: Moment) -> Tree:
    """A moment as a tree."""
    return {"settings": moment.settings, "objects": moment.objects, "generators": moment.generators}


def moment_of(opening: Mapping[str, Any]) -> Moment:
    """Undo `opening_of`."""
    return Moment(opening["settings"], opening["objects"], opening["generators"], {})
