"""A run of the protocol's model in which the library takes each step too, on a store, and is compared."""

from collections.abc import Collection

from coxless.errors import StoreUnreachableError
from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State
from coxless_model.spec.environment import Hardened
from coxless_model.testing.run import Failure, Option, Run
from coxless_traces.conformance.protocol.crew_replica import CrewLockstep
from coxless_traces.conformance.protocol.fast_path_cover import FastPathLockstep
from coxless_traces.conformance.protocol.lockstep import Lockstep, Mismatch
from coxless_traces.conformance.protocol.walks import replayable
from coxless_traces.conformance.protocol.words import differences_in_words, step_in_words
from coxless_traces.conformance.targets import Target

OF_GENERATORS, OF_FAST_PATH = "the protocol's generators differ from the model", "the fast path differs from the model"
"""The titles of the traces that `coxless cover` saves. A replay knows by them what to compare."""


def lockstep_for(title: str, system: Hardened, target: Target, run: Trace) -> Lockstep:
    """Start the comparison that has found the trace with this title."""
    if title == OF_FAST_PATH:
        return FastPathLockstep(system, target, run.actions, interrupting=False)
    return Lockstep(system, target) if title == OF_GENERATORS else CrewLockstep(system, target)


def failure_in_cover(title: str, mismatch: Mismatch, store: str) -> Failure:
    """The failure for a mismatch in a cover's run."""
    run, step = mismatch.run, mismatch.step
    assert run is not None
    # A rank hurries through its training step if it is to spare a wake later.
    end = max([step, *(number for number, each in enumerate(run.actions, start=1) if "spared" in each.note)])
    until, whole = (Trace(run.states[: each + 1], run.actions[:each]) for each in (step, end))
    return Failure(
        until, title, "\n".join(differences_in_words(mismatch, *until.states[-2:])), store=store, whole=whole
    )


class LockstepRun(Run):
    """A run of the protocol's model in which the library takes each step too. It fails if the two differ.

    `__init__` and `take` raise StoreUnreachableError if the store does not answer, which is no fault of the library.
    """

    def __init__(self, system: Hardened, target: Target, lockstep: Lockstep | None = None) -> None:
        super().__init__(system)
        self._lockstep = lockstep or CrewLockstep(system, target)

    def options(self, paid_by: Collection[str] | None = None) -> tuple[Option, ...]:
        return tuple(option for option in super().options(paid_by) if self.can_take(option.action))

    def can_take(self, action: Action) -> bool:
        return super().can_take(action) and replayable(self.state, action)

    def take(self, option: Option) -> None:
        before = self.state
        super().take(option)
        self._follow(before, option)

    def close(self) -> None:
        self._lockstep.close()

    def _follow(self, before: State, option: Option) -> None:
        try:
            self._lockstep.step(before, option.action, option.after)
        except StoreUnreachableError:
            raise
        except Mismatch as error:
            lines = differences_in_words(error, before, option.after)
            self._fail("the library differs from the model", "\n".join(lines))
        except Exception as error:  # noqa: BLE001  (whatever the library raises, the model has not)
            where = step_in_words(before, option.action, option.after)
            self._fail("the library raises an error", f"{where}: {type(error).__name__}: {error}")

    def _fail(self, title: str, why: str) -> None:
        self.failure = Failure(self.trace, title, why, store=self._lockstep.target.name)
