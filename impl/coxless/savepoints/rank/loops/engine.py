"""What the tracked loops and the engine hand to each other."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from coxless.savepoints.rank.loops.feeds import Feed, Opened

Tree = dict[str, Any]


class Moment(NamedTuple):
    """A copy of the hyperparameters, the small objects and the RNG states, as at the start of an iteration."""

    settings: Tree
    objects: Tree
    generators: Tree
    large: Tree
    """The state of the large objects. It is not copied, and good only until the script goes on."""


class HeadEdits:
    """Finds edits of a *head*: the code from the start of an iteration to the loop within it. The base finds none."""

    has_used_later_weights = False

    def begin_head(self) -> None:
        """Called before a resume repeats the code from the start of an iteration to the loop within it."""

    def hook(self, *, is_faithful: bool) -> AbstractContextManager[None]:
        """Return the context for a framework's hook, which is a head too."""
        return nullcontext()

    def end_head(self, depth: int, restore: Callable[[], None], *, has_skipped: bool) -> None:
        """The head has come to the loop that resumes. restore: loads the variables that it had there."""
        restore()


def own_pass(loop: tuple[Feed, Opened] | None, feed: Feed) -> Opened | None:
    """The pass of a savepoint, if it is over this loader."""
    return loop[1] if loop is not None and loop[0] is feed else None


def opening_of(moment: Moment) -> Tree:
    """Return the small state of a `Moment` as the tree that a savepoint stores."""
    return {"settings": moment.settings, "objects": moment.objects, "generators": moment.generators}


def moment_of(opening: Mapping[str, Any]) -> Moment:
    """Rebuild a `Moment` from the result of `opening_of`."""
    return Moment(opening["settings"], opening["objects"], opening["generators"], {})
