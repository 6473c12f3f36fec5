"""Records the events of the machine, and what has really happened to the replica between them.

An event is written with the phase that it leads to: "Applied 6 APPLIED". The entries in lower case are observations
that do not come from the machine, such as a hook on the optimizer. docs/reference/schemas/recording.schema.json lists
them.
"""

from __future__ import annotations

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
"""The line goes on in these phases. Any other writes it, so no rank gets a state whose update is not in the file."""


class Observed(Protocol):
    """What is read of the driver."""

    crew: CrewLike
    state: TrainingState
    snapshot: StepSnapshot
    machine: State

    @property
    def update(self) -> Update | None:
        """What the latest attempt has come to."""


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
        """Those since the last call."""
        counts = self._counts
        self._counts, self._depth = [0] * len(counts), [0] * len(counts)  # a step that raises has no end
        return counts


class RecordedEvents:
    """Writes one line for each update, from the first call of the script on."""

    def __init__(self, rank: Observed, file: RecordedSteps) -> None:
        self._file = file
        self._recorder: Recorder | None = None
        self._state: State | None = rank.machine
        """After the last event; None while one is being noted."""
        self._entries: list[str] = []
        self._position, self._restores, self._epoch = rank.state.position, rank.snapshot.restores, ""
        self._start = {
            "version": text.VERSION,
            "rank": rank.machine.rank,
            "waiting": rank.machine.waiting.name,
            "replica": rank.machine.replica.name,
            "position": self._position,
            "optimizers": len(optimizers_of(rank.state.optimizer)),
            "scaler": rank.state.scaler is not None,
        }
        self._steps = _StepCounts(len(optimizers_of(rank.state.optimizer)))

    def take(self, rank: Observed, before: State, event: Event) -> bool:
        """Note the event that has led to the present state. Returns whether to go on recording."""
        intact, self._state, after = before is self._state, None, rank.machine
        if not intact:  # an exception from a signal handler has struck in here: what follows would be misread
            if self._recorder is not None:
                self._recorder.write("events", events=["interrupted"])
            return False
        if self._recorder is None and isinstance(event, Decided) and not self._begin(rank):
            return False
        self._observe(rank, event)
        self._entries.append(f"{text.words_of(event)} {after.phase.name}")
        iteration = rank.crew.iteration
        if after.phase is Phase.VOTE and iteration is not None and iteration.number != after.number:
            self._entries.append("advanced")
        if self._recorder is not None and (after.phase not in _BEFORE_AN_UPDATE or isinstance(event, Loaded)):
            self._recorder.write("events", events=self._entries)
            self._entries.clear()
        self._state = after
        return True

    def _begin(self, rank: Observed) -> bool:
        """The first decision is there, and with it the name of this member."""
        self._recorder = self._file.recorder
        if self._recorder is None:
            return False
        iteration = rank.crew.iteration
        self._recorder.write("machine", nonce=iteration.participants[iteration.index].nonce, **self._start)
        for index, optimizer in enumerate(optimizers_of(rank.state.optimizer)):
            for hook in (
                optimizer.register_step_pre_hook(partial(self._steps.begins, index)),
                optimizer.register_step_post_hook(partial(self._steps.ends, index)),
            ):
                weakref.finalize(self, hook.remove).atexit = False
        return True

    def _observe(self, rank: Observed, event: Event) -> None:
        entries = self._entries
        if any(counts := self._steps.take()):
            entries.append(f"stepped {' '.join(map(str, counts))}")
        if rank.snapshot.restores != self._restores:
            entries.append(f"restored {rank.snapshot.restores - self._restores}")
            self._restores = rank.snapshot.restores
        if rank.state.position != self._position:
            self._position = rank.state.position
            entries.append(f"position {int(self._position)}")
        if isinstance(event, Decided) and rank.crew.iteration.epoch != self._epoch:
            self._epoch = rank.crew.iteration.epoch
            entries.append(f"epoch {self._epoch}")
        if isinstance(event, Reduced) and (update := rank.update) is not None:
            entries.append(f"{'update' if update.total > 0 else 'void'} {int(update.positions)}")
