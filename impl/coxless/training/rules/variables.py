"""Refuses a loop that keeps state in variables which are no part of the training state."""

from collections.abc import Callable, Generator, Iterator, Mapping

from torch import Tensor

from coxless._internal.introspection.carried.objects import global_generators
from coxless._internal.introspection.carried.rule import State, Variables, Watch
from coxless.errors import LoopRuleError
from coxless.training.state.several import optimizers_of, schedulers_of
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Observer, Step

_REFUSAL = (
    "the loop at {where} carries variables from step to step that are no part of the training state. A repeated step "
    "would change them twice, and a restarted rank would begin them anew:{lines}\n"
    "Give a value to trainer.keep(), and use it through the object that this returns. Give an object with a "
    "state_dict to trainer.register(). Make a random generator in each step, with coxless.training.generator(). "
    "Replace the iterator of a data loader by coxless.training.Batches. Only if no result depends on what a variable "
    "brings from earlier steps, as with a timer, a running sum for the log, a cache or a scratch dictionary, declare "
    "it before the loop: trainer.local({names})"
)
_SCALER = (
    "the loop at {} uses a GradScaler that DataParallel does not know, so nothing would unscale the gradients. Pass it "
    "as scaler=, and leave out its step() and update(). If it serves another optimizer, give it to trainer.register()"
)


class VariableGuard:
    """Watches the variables of a trainer's loops."""

    def __init__(self, state: TrainingState, crew: object, observer: Observer | None) -> None:
        self.variables = Variables()
        self._state, self._crew, self._observer = state, crew, observer
        self._watch: Watch | None = None

    def watching(self, turns: Generator[Step | None], abort: Callable[[], None]) -> Generator[Step | None]:
        """Hand on the steps of a loop. Before its first body, or after any, call `abort` and raise LoopRuleError."""
        self._watch, epoch = None, None
        try:
            for step in turns:
                if step is not None and (self._watch is None or not self._watch.is_running()):
                    self.end()
                    self._watch = Watch(self.variables, self._held, Step)
                    _refuse(self._watch, abort)
                yield step
                if step is not None and self._watch is not None:
                    self._watch.compare(fully=step.iteration.epoch != epoch)  # as after each failure or join
                    _refuse(self._watch, abort)
                    epoch = step.iteration.epoch
            self.end()
        finally:
            turns.close()

    def end(self) -> None:
        """Note that the script has left its loop."""
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.end()

    def _held(self) -> State:
        state = self._state
        schedulers = schedulers_of(state.scheduler)
        roots = [self._crew, state.model, *optimizers_of(state.optimizer), *schedulers]
        roots += [getattr(each, "__wrapped__", each) for each in state.registered.values()]
        roots += [] if state.scaler is None else [state.scaler.scaler]
        kept = list(_mutable(state.values.state_dict()))
        given = [each for each in kept if each in state.originals]
        rates = [each for scheduler in schedulers for each in getattr(scheduler, "lr_lambdas", ())]
        return State(
            roots,
            alone=[*given, *global_generators()],
            copies=[each for each in kept if each not in state.originals],
            callbacks=[self._observer, *rates],
        )


def _refuse(watch: Watch, abort: Callable[[], None]) -> None:
    if watch.has_own_scaler:
        abort()
        raise LoopRuleError(_SCALER.format(watch.where))
    if watch.found:
        lines, names = watch.findings()
        abort()
        raise LoopRuleError(_REFUSAL.format(where=watch.where, lines=lines, names=names))


def _mutable(value: object) -> Iterator[object]:
    """Yield the lists, dictionaries and tensors in a kept value."""
    if isinstance(value, Tensor | list | dict):
        yield value
    if isinstance(value, list | tuple | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _mutable(each)
