"""One call of an elastic function, as `track` and the integrations see it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from coxless.training.elastic.unwinding import Reenter, TornSavepointError

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Entry", "Reenter", "Resumed", "Savepoint", "TornSavepointError", "current"]


class Savepoint(Protocol):
    """A place from which the function can resume.

    It may have a method `compared`, which returns a tree of tensors to compare in the place of those under "model".
    """

    def state_dict(self) -> dict[str, Any]:
        """Returns the state that all replicas share, as it was at the savepoint. It may alias live tensors.

        The tensors under "model" are compared between the ranks. A checkpoint is checked for NaN there, and under
        "optimizer".

        Raises:
            TornSavepointError: That state is gone.
        """


class Resumed(NamedTuple):
    """The last committed savepoint.

    Its tensors may lie on the CPU, and alias nothing of the script but what `Entry.receive` has filled. They are the
    only copy, so nothing may write them before `Entry.restored`. From then on they are the caller's.
    """

    shared: dict[str, Any]
    """Under "model" it may have meta tensors until `Entry.receive`."""
    private: Any
    """What this rank of the default group has given to `vote`; None if there was no such rank yet."""
    size: int
    """The number of ranks that voted."""
    private_of: Callable[[int], Any] = lambda rank: None
    """Returns `private` of any rank."""


class Host(Protocol):
    """What an entry needs of the driver."""

    @property
    def position(self) -> int:
        """See `Entry.position`."""

    def vote(self, private: Any, /) -> None:
        """See `Entry.vote`."""

    def keep(self, savepoint: Savepoint) -> None:
        """See `Entry.keep`."""

    def receive(self, into: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """See `Entry.receive`. Returns the parameters that have come."""

    def restored(self, savepoint: Savepoint) -> None:
        """See `Entry.restored`."""

    def compare_whole(self) -> None:
        """See `Entry.compare_whole`."""

    def warn_once(self, message: str, *arguments: object) -> None:
        """See `Entry.warn_once`."""


class Entry:
    """One call of the function. Rank and size do not change within it."""

    def __init__(
        self,
        host: Host,
        rank: int,
        size: int,
        full_size: int,
        replica_size: int,
        resumed: Resumed | None,
        run_id: str = "",
    ) -> None:
        self._host = host
        self.rank, self.size = rank, size
        self.full_size = full_size
        """The size when no rank is missing."""
        self.replica_size = replica_size
        """How many ranks hold one copy of the model together."""
        self.run_id = run_id
        """Of the job."""
        self.resumed = resumed
        """Where to resume, until `restored` is called. None: at the start."""
        self.before_return: list[Callable[[], object]] = []
        """Called when the function has returned. What they raise is an error of the script."""
        self.at_exit: list[Callable[[bool], object]] = []
        """Called when the entry is over, the last first, with whether its return was committed."""
        self.owner: str | None = None
        """Who has claimed the state."""

    @property
    def position(self) -> int:
        """The number of savepoints that are committed."""
        return self._host.position

    def claim(self, owner: str) -> None:
        """Note who keeps the state of this function. Raises RuntimeError if somebody does already."""
        if self.owner is not None:
            raise RuntimeError(
                f"{owner} comes after {self.owner} in one elastic function, which can resume only one of them: name "
                "all state in one call, or give each training an elastic function of its own"
            )
        self.owner = owner

    def receive(self, into: Mapping[str, Tensor]) -> None:
        """Complete `resumed.shared["model"]`, in place. All ranks call it each time before they read values there.

        The first call is a collective. A rank that joins gets only what differs from `into`, and gets it there, so the
        values may alias `into` afterwards. A later call checks that the script has not written them since.

        Args:
            into: The live parameters, by their names there. Some may be missing, or have another shape.

        Raises:
            Reenter: That has failed. The next entry gets the whole state before it begins.
        """
        if self.resumed is not None and (came := self._live().receive(into)):
            self.resumed.shared["model"].update(came)

    def restored(self, savepoint: Savepoint) -> None:
        """Say that the script's objects hold what was resumed. That copy is freed.

        Raises:
            Reenter: `receive` was due, and was not called.
        """
        self.resumed = None
        self._live().restored(savepoint)

    def vote(self, private: Any) -> None:
        """Commit what the function has done since the last savepoint. All ranks call it at the same place.

        Args:
            private: The state of this rank alone, which all others get. It may have a dictionary under the key "rare".
                A value in there is sent only when it is another object than at the last vote.

        Raises:
            Reenter: It is not committed.
            TypeError: `private` cannot be sent.
        """
        self._live().vote(private)

    def keep(self, savepoint: Savepoint) -> None:
        """Complete the savepoint after `vote`. In between this rank holds no state, so make no collective there.

        Raises:
            Reenter: The participants have changed.
        """
        self.resumed = None
        self._live().keep(savepoint)

    def compare_whole(self) -> None:
        """Have the next vote compare all of the last savepoint's weights. Call it where a training has ended."""
        if self in _current:  # a loop may be closed after its entry
            self._host.compare_whole()

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning, the first time in this process."""
        self._host.warn_once(message, *arguments)

    def _live(self) -> Host:
        if self not in _current:
            raise RuntimeError(
                "this object belongs to an earlier call of the elastic function: make it inside of the function"
            )
        return self._host


_current: list[Entry] = []


def current() -> Entry:
    """Returns the entry that runs now. Raises RuntimeError outside of an elastic function."""
    if not _current:
        raise RuntimeError("this works only inside of a function that is decorated with @coxless.elastic")
    return _current[0]


def is_inside() -> bool:
    """Whether an elastic function runs now."""
    return bool(_current)


@contextmanager
def entered(entry: Entry) -> Iterator[None]:
    """Make an entry the current one."""
    _reset_accelerate()
    _current.append(entry)
    try:
        yield
    finally:
        _current.clear()
        entry.resumed = None
        _reset_accelerate()


def _reset_accelerate() -> None:
    # A script may use Accelerate without any integration of ours. It keeps rank and size in class attributes.
    if (accelerate := sys.modules.get("accelerate.state")) is not None:
        try:
            accelerate.AcceleratorState._reset_state(reset_partial_state=True)
            accelerate.GradientState._reset_state()
        except (AttributeError, TypeError) as error:
            raise RuntimeError(f"the state of this accelerate cannot be reset ({error}): 1.16 is tested") from error
