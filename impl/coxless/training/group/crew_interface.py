"""The parts of a crew and of its iterations that the training uses. `Crew`, `CrewOfHosts` and `Lane` have them."""

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any, Protocol

from torch.distributed.distributed_c10d import Store

from coxless.runtime.config import Timing, World


class IterationLike(Protocol):
    """The part of an iteration that the training reads. `coxless.Iteration` says what each attribute means."""

    @property
    def number(self) -> int:
        """The number of the iteration, counted from 1."""

    @property
    def epoch(self) -> str:
        """The id of the membership view. It changes with the participants, and after a failed step."""

    @property
    def participants(self) -> tuple[Any, ...]:
        """The members that take part, sorted by rank."""

    @property
    def index(self) -> int:
        """This rank's index in `participants`."""

    @property
    def holders(self) -> tuple[bool, ...]:
        """For each participant, whether it has the current training state."""

    @property
    def committed(self) -> bool:
        """Whether the previous iteration was committed, so that its update is applied."""

    @property
    def rejoined(self) -> bool:
        """Whether this rank was absent from the previous iteration."""


class CrewLike(Protocol):
    """The part of a crew that the training calls. `coxless.Crew` says what each method does."""

    store: Store
    run_id: str
    world: World
    timing: Timing

    @property
    def iteration(self) -> Any:
        """The latest iteration that this rank takes part in; None before the first."""

    def advance(self, ok: bool = True, *, holds: bool | None = None) -> Any:
        """Votes on whether this rank's step has worked (`ok`), waits for the others, and returns the next iteration.

        `holds` says whether this rank has the current training state. None means yes if `ok`, and else unchanged.
        """

    def trouble(self) -> str | None:
        """Returns the reason why the present iteration cannot complete, such as a dead rank; otherwise None."""

    def waited(self, seconds: float) -> None:
        """Records, for the metrics, that this rank has waited `seconds` for other ranks outside of `advance`."""

    def publish(self, name: str, value: str) -> None:
        """Writes the text `value` to the store under `name`, for other ranks to read. It may arrive later."""

    def published(self, name: str) -> str | None:
        """Returns the text that was published under `name`, or None."""

    def await_return(self, ranks: Iterable[int], timeout: timedelta, /) -> frozenset[int]:
        """Waits at most `timeout` for these ranks to ask to rejoin, and returns those that have not."""

    def send_heartbeat(self) -> None:
        """Sends a heartbeat now, to show that this rank does not hang."""

    def expect_no_update(self) -> None:
        """Declares that this iteration is not meant to update the model, so that it does not count as failed."""

    def before_leave(self, callback: Callable[[BaseException | None], None]) -> None:
        """Registers `callback` to be called before this rank leaves, with the exception that makes it leave or None."""
