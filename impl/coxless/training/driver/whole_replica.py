"""The `Replica` of a rank that has the whole model."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, override

from torch import Tensor

from coxless.runtime.crew import Crew
from coxless.runtime.iteration import Iteration
from coxless.training.driver.replica import Replica, Vote
from coxless.training.driver.storage import Storage
from coxless.training.group.crew_interface import CrewLike
from coxless.training.health.monitor import Monitor
from coxless.training.reports import Number
from coxless.training.state.buffers import Snapshot
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step


class WholeReplica(Replica):
    """A replica of one rank, which has nobody to agree with. In a crew of hosts it has no health monitor."""

    is_sharded, index, part, parts = False, 0, 0, 1

    def __init__(
        self, crew: CrewLike, state: TrainingState, storage: Storage, monitor_of: Callable[[Crew], Monitor]
    ) -> None:
        self.crew, self.state, self.storage = crew, state, storage
        self._monitor = monitor_of(crew) if isinstance(crew, Crew) else None

    @override
    def gather(self, place: str, value: Any = None, *, patient: bool = False) -> list[Any]:
        return [value]

    @override
    def decide[T](self, place: str, function: Callable[[], T]) -> T:
        return function()

    @override
    def together(self, place: str) -> AbstractContextManager[Callable[[bool], bool]]:
        return nullcontext(bool)

    @override
    def add_up(self, tensor: Tensor) -> None:
        pass

    @override
    def leave(self, error: BaseException | None) -> bool:
        return True

    @override
    def common_error(self, own: BaseException) -> BaseException:
        return own

    @override
    def monitor(self) -> Monitor | None:
        return self._monitor

    @override
    def trouble(self) -> str | None:
        return (self._monitor or self.crew).trouble()

    @override
    def advance(self, cast: Callable[[Vote], Iteration], vote: Vote, *, has_failed: bool) -> Iteration:
        return cast(vote)

    @override
    def reshard(self) -> None:
        pass

    @override
    def begin_step(self, step: Step, share: Callable[[], float | None]) -> tuple[Step, bool]:
        return step, True

    @override
    def before_average(self, report: list[Number]) -> list[Number]:
        return report

    @override
    def reported(self, totals: Mapping[str, Any]) -> Mapping[str, Any]:
        return totals

    @override
    def aligned_buffers(self, before: Snapshot | None, pending: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        return {}

    @override
    def conclude(self, step: Step, snapshot: StepSnapshot, is_finite: bool) -> tuple[bool, dict[str, Any] | None]:
        return is_finite, None
