"""Records the training state machine's events, and the observed changes of the training state between them.

An event is written with the phase that it leads to: "Applied 6 APPLIED". The entries in lower case are observations
that do not come from the state machine, such as a hook on the optimizer. docs/reference/schemas/recording.schema.json
lists them.
"""

import weakref
from functools import partial
from typing import Protocol

from coxless.runtime.recording import Recorder
from coxless.training.group.crew_interface import CrewLike
from coxless.training.machine import text
from coxless.training.machine.state import Decided, Event, Loaded, Phase, Reduced, State
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.several import optimizers_of
from coxless.training.state.training_state import TrainingState
from coxless.training.update import Update

_BEFORE_AN_UPDATE = {Phase.SETTLED, Phase.BEGIN, Phase.COMPUTE, Phase.REDUCE, Phase.VOTE, Phase.APPLY}
"""In these phases entries are buffered. Any other flushes them, so an update is on file before a peer receives it."""


class Observed(Protocol):
    """The attributes of the driver that the recording reads."""

    crew: CrewLike
    state: TrainingState
    snapshot: StepSnapshot
    machine: State

    @property
    def update(self) -> Update | None:
        """The outcome of the latest attempt's gradient average; None if there is none."""


class _StepCounts:
    """Counts the steps of the optimizers, by hooks."""

    def __init__(self, optimizers: int) -> None:
        self._counts, self._depth = [0] * optimizers, [0] * optimizers

    def begins(self, index: int, *_: object) -> None:
        self._depth[index] += 1

    def ends(self, index: int, *_: object) -> None:
        self._depth[index] -= 1
        self._counts[index] += not self._depth[index]  # torch calls the hooks again for the step of a base class

    def take(self) -> list[int]:
        """Return each optimizer's number of steps since the last call, and reset the counts."""
        counts = self._counts
        self._counts, self._depth = [0] * len(counts), [0] * len(counts)  # a step that raises never calls `ends`
        return counts


class RecordedEvents:
    """Writes the training state machine's events to the recording, one line for each update, for `coxless validate`."""

    def __init__(self, driver: Observed, file: RecordedSteps) -> None:
        self._file = file
        self._recorder: Recorder | None = None
        self._state: State | None = driver.machine
        """The state machine's state after the last recorded event; None while one is being recorded."""
        self._entries: list[str] = []
        self._position, self._restores, self._epoch = driver.state.position, driver.snapshot.restores, ""
        self._start = {
            "version": text.VERSION,
            "rank": driver.machine.rank,
            "waiting": driver.machine.waiting.name,
            "replica": driver.machine.freshness.name,
            "position": self._position,
            "optimizers": len(optimizers_of(driver.state.optimizer)),
            "scaler": driver.state.scaler is not None,
        }
        self._steps = _StepCounts(len(optimizers_of(driver.state.optimizer)))

    def take(self, driver: Observed, before: State, event: Event) -> bool:
        """Record `event`, which took the training state machine from the state `before` to `driver.machine`.

        Return False if the caller has to stop calling this: recording is switched off, or an earlier event is missing
        from it, as after a KeyboardInterrupt inside this method.
        """
        intact, self._state, after = before is self._state, None, driver.machine
        if not intact:  # a signal handler raised inside the last call, so later entries would be misread
            if self._recorder is not None:
                self._recorder.write("events", events=["interrupted"])
            return False
        if self._recorder is None and isinstance(event, Decided) and not self._begin(driver):
            return False
        self._observe(driver, event)
        self._entries.append(f"{text.words_of(event)} {after.phase.name}")
        iteration = driver.crew.iteration
        if after.phase is Phase.VOTE and iteration is not None and iteration.number != after.number:
            self._entries.append("advanced")
        if self._recorder is not None and (after.phase not in _BEFORE_AN_UPDATE or isinstance(event, Loaded)):
            self._recorder.write("events", events=self._entries)
            self._entries.clear()
        self._state = after
        return True

    def _begin(self, driver: Observed) -> bool:
        """Write the recording's header, and install hooks that count optimizer steps. Return False if recording is off.

        Call it once this rank has joined the crew, since the header identifies this process as a participant.
        """
        self._recorder = self._file.recorder
        if self._recorder is None:
            return False
        iteration = driver.crew.iteration
        self._recorder.write("machine", nonce=iteration.participants[iteration.index].nonce, **self._start)
        for index, optimizer in enumerate(optimizers_of(driver.state.optimizer)):
            for hook in (
                optimizer.register_step_pre_hook(partial(self._steps.begins, index)),
                optimizer.register_step_post_hook(partial(self._steps.ends, index)),
            ):
                weakref.finalize(self, hook.remove).atexit = False
        return True

    def _observe(self, driver: Observed, event: Event) -> None:
        entries = self._entries
        if any(counts := self._steps.take()):
            entries.append(f"stepped {' '.join(map(str, counts))}")
        if driver.snapshot.restores != self._restores:
            entries.append(f"restored {driver.snapshot.restores - self._restores}")
            self._restores = driver.snapshot.restores
        if driver.state.position != self._position:
            self._position = driver.state.position
            entries.append(f"position {int(self._position)}")
        if isinstance(event, Decided) and driver.crew.iteration.epoch != self._epoch:
            self._epoch = driver.crew.iteration.epoch
            entries.append(f"epoch {self._epoch}")
        if isinstance(event, Reduced) and (update := driver.update) is not None:
            entries.append(f"{'update' if update.total > 0 else 'void'} {int(update.positions)}")
