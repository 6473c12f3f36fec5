"""The extension point that tells how a script drives a tracked iterator. The base knows only lines of the stack."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any

from coxless._internal.introspection.frames import frames_between, line_of, module_of
from coxless._internal.introspection.packages import is_reporter


class Callers:
    """Tells how the script uses a tracked iterator, from the frame that calls `iter` or `next` on it."""

    resumes_enumerate = False
    """Whether the builtin `enumerate` counts on after a resume."""

    def begins_for(self, frame: FrameType) -> bool | None:
        """Return whether the frame calls `iter` for a `for` statement; None if only the first `next` will tell."""
        return None

    def loops_at_once(self, frame: FrameType) -> bool:
        """Return whether it is known that no code runs between the frame's `iter` and its first `next`."""
        return False

    def can_resume_range(self, frame: FrameType) -> bool:
        """Return whether the frame's statement can go on with a later item of `State.range`."""
        return True

    def is_loop(self, frame: FrameType, opened_at: str | None) -> bool:
        """Return whether the frame loops over a pass, and does not merely take batches from it.

        opened_at: the line that has called `iter`; None once the pass has given a batch.
        """
        return opened_at == line_of(frame) and all(is_reporter(module_of(each)) for each in frames_between())

    def forwarding_iterator(self) -> Iterator[Any] | None:
        """Return the object of the calling `__next__`, if that is known to return the item unchanged."""
        return None

    def loop_variables(self) -> dict[str, Any]:
        """Return the targets of the script's running `for` statements."""
        return {}

    def has_returned(self, frame: FrameType) -> bool:
        """Return whether a finished frame is known to have reached its last line."""
        return False

    def is_carrying(self) -> bool:
        """Return whether the call comes from saving or restoring a loop's variables."""
        return False

    def counting_from(self, source: object) -> AbstractContextManager[None]:
        """Return a context in which a new `enumerate` waits for `resumed`."""
        return nullcontext()

    def resumed(self, source: object, skipped: int, warn: Callable[..., None]) -> None:
        """Tell each waiting `enumerate` that its source has skipped so many items."""

    def counts(self, iterator: object, where: str) -> list[int]:
        """Return the next number of each `enumerate` around a pass; nothing if all count its batches."""
        return []

    def count_on(self, counts: list[int], iterator: object) -> None:
        """Undo `counts`."""
