"""What is watched in torch during a training.

The hooks are on torch's classes and not on the script's objects. So a copy or a pickle of a model has none, and
objects that the script has forgotten to track are seen.

Patches:
    - Global hooks on the steps of optimizers count the updates, and check a resume.
    - `DataLoader.__iter__`, and `__iter__` and `__next__` of the classes of tracked loaders, with `track`: their loops
      get savepoints. The iterator of a tracked loader has another type. Of torch's private methods it has only
      `_shutdown_workers`, since the others would move the loader unseen.
    - `LRScheduler.step`, `ReduceLROnPlateau.step` and `CosineAnnealingWarmRestarts.step`, if `track` has an optimizer:
      an untracked scheduler is refused.
    - `Module.state_dict`, `Module.__reduce_ex__`, a global forward hook, and a filter for `torch.compile`'s warning
      about it, in a resume until its loop: code that runs again on later weights ends the job.
    - Events of `sys.monitoring` on three methods of `Module`, from the start of an epoch or the end of a loop up to the
      model's first use: such code is refused before any fault.
"""

import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer, lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

from coxless._internal.introspection.frames import caller, is_called_from, module_of
from coxless._internal.introspection.heap import instances
from coxless._internal.patching import replaced
from coxless._internal.pytorch.compiled import global_hooks_expected, unbroken_forward_hook, uncompiled_hook
from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.loaders import ITERATOR_CLASS, batches_given
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.loading import passes
from coxless.savepoints.rank.loading.anatomy import is_wrapper
from coxless.savepoints.rank.loading.threads import gated
from coxless.savepoints.rank.loops.iterators import OTHER_THREAD, Link, Pass
from coxless.savepoints.rank.loops.loops import LATER_WEIGHTS, Loops
from coxless.savepoints.rank.state.things import Things, optimizers_within

LONG = 200
"""Updates without a savepoint, after which the user is told."""
_OPTIMIZER = (
    "The script steps an optimizer (%s) that is not tracked. Its state begins anew after a fault: make it before "
    "coxless.track(), name it there, and begin without a checkpoint."
)
_SCHEDULER = Inexact(
    "The script steps a scheduler (%s) that is not tracked. It begins anew after a fault: make it before "
    "coxless.track(), name it there, and begin without a checkpoint."
)
_LOADER = Inexact(
    "The script takes batches from a DataLoader that is not tracked, or whose iterator is older than coxless.track(). "
    "It begins anew after a fault: name it in track(), before iter()."
)
_LASTING_LOADER = Inexact(
    "A DataLoader with %s is not tracked. Its random state begins anew after a fault, so results can differ: make it "
    "before coxless.track(), and name it there, even if it only serves an evaluation."
)
_SCHEDULERS = (lr_scheduler.LRScheduler, lr_scheduler.ReduceLROnPlateau, lr_scheduler.CosineAnnealingWarmRestarts)


class Hooks:
    """The hooks on torch for one training. They are installed from its construction until `close`."""

    def __init__(self, things: Things, loops: Loops, link: Link) -> None:
        self._loops, self._link, self._engine, self._warn = loops, link, loops.engine, loops.warn
        self._optimizers = set(map(id, things.optimizers.values()))
        containers = [each for each in things.others.values() if id(each) in self._optimizers]
        self._contained = {id(inner) for each in containers for inner in optimizers_within(each).values()}
        """The optimizers that a tracked one steps and saves."""
        self._schedulers = _with_parts([*things.schedulers.values(), *things.others.values()])
        cursors = [feed.cursor for feed in self._engine.feeds.values()]
        self._loaders = _with_parts(things.loaders.values()) | {id(each) for one in cursors for each in one.within()}
        self._inner = {key: each for one in cursors for key, each in one.inner.items()}
        self._direct: dict[int, Pass] = {}
        """The passes over wrappers on which the script calls `next`."""
        held = [getattr(each, "generator", None) for each in things.loaders.values()]
        self._generators = set(map(id, [None, torch.default_generator, *held, *things.given]))
        """Those that a resume restores."""
        self._untracked = link.untracked
        found = instances(ITERATOR_CLASS, Optimizer, DataLoader, *_SCHEDULERS)
        self._seen = {id(each): (weakref.ref(each), -1) for each in found}
        """Objects that may not be tracked, by id, each with the number of boundaries before its first use."""
        self._installed, self._replay = ExitStack(), ExitStack()
        install = self._installed.enter_context
        install(self._replay)
        install(register_optimizer_step_post_hook(uncompiled_hook(self._after_step)))
        for kind in _SCHEDULERS if things.optimizers else ():
            install(_preceded(kind, "step", self._before_schedule))
        for kind in dict.fromkeys([DataLoader, *map(type, things.loaders.values())]):
            if hasattr(kind, "__iter__"):
                install(replaced(kind, "__iter__", self._iter_of(kind)))
        for kind in {type(each) for each in things.loaders.values() if is_wrapper(each) and hasattr(each, "__next__")}:
            install(replaced(kind, "__next__", self._next_of(kind)))
        loops.before_savepoint, loops.at_resume_point = self._check_untracked, self._replay.close
        if loops.replays:
            self._watch_replay(things)
        else:
            earlier = (each for each in found if isinstance(each, ITERATOR_CLASS) and id(each) not in self._loaders)
            self._untracked.update(dict.fromkeys(earlier, (0, 0)))

    def close(self) -> None:
        """Leave torch as it was."""
        self._installed.close()
        self._direct.clear()

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        loops, gradients = self._loops, self._engine.gradients
        if id(optimizer) not in self._optimizers:
            if id(optimizer) not in self._contained and self._outlives_a_boundary(optimizer):
                has_state = any(getattr(optimizer, "state", {}).values())
                self._warn(Inexact(_OPTIMIZER) if has_state else _OPTIMIZER, type(optimizer).__name__)
            return
        has_begun = gradients.steps or loops.stack or (loops.is_marked and not loops.replays)
        if not has_begun and _only_allocates(optimizer):
            return
        gradients.stepped(optimizer)
        if not (loops.stack or loops.is_marked):
            self._warn(
                "An optimizer steps outside of any tracked loop. Such updates have no savepoints, and all are made "
                "again after a fault. Loop over state.range(), state.count() or a tracked loader, or have the loop of "
                "a library call coxless.savepoint() before each batch."
            )
        elif loops.stack and gradients.steps - loops.steps_at_savepoint == LONG:
            self._warn(
                "The loop at %s has made %d updates without a savepoint, and a fault would repeat them all. Name its "
                "loader in coxless.track(), or count its steps with state.range().",
                *(loops.stack[-1].where, LONG),
            )

    def _before_schedule(self, scheduler: Any) -> None:
        is_untracked = id(scheduler) not in self._schedulers and id(scheduler.optimizer) in self._optimizers
        if is_untracked and self._outlives_a_boundary(scheduler):
            self._warn(_SCHEDULER, type(scheduler).__name__)

    def _outlives_a_boundary(self, thing: object) -> bool:
        """Note that the script uses an object. Returns whether that was made or used before an earlier boundary.

        Any other is made again by the iteration that a resume repeats. So is what a loader's worker makes.
        """
        if not (self._link.is_open and (self._loops.stack or self._loops.is_marked)):
            return False
        reference, first = self._seen.get(id(thing), (None, 0))
        if reference is None or reference() is not thing:
            self._seen = {key: each for key, each in self._seen.items() if each[0]() is not None}
            self._seen[id(thing)] = weakref.ref(thing), self._engine.count
            return False
        return first != self._engine.count

    def _iter_of(self, kind: type[Any]) -> Callable[[Any], Iterator[Any]]:
        original = kind.__iter__

        @functools.wraps(original)
        def __iter__(loader: Any) -> Any:
            feed = self._engine.feeds.get(id(loader))
            loops = self._link.get() if type(loader) is kind and feed is not None else None
            # A DataLoader reads its sampler and its dataset ahead of the script.
            if loops and feed and not module_of(caller()).startswith(("torch.utils.", "torchdata")):
                if is_wrapper(loader) and is_called_from(passes):  # It begins itself anew.
                    return original(loader)
                feed.cursor.is_direct = False
                return Pass(self._link, loops, feed)
            inner = self._inner.get(id(loader)) if self._link.is_open and kind is DataLoader else None
            if inner is not None and type(loader).__iter__ is __iter__:
                return gated(loader, inner.begin())
            iterator = original(loader)
            if feed and type(loader) is kind and self._link.is_open and self._link.get() is None:
                self._link.is_read_elsewhere(iterator, self._warn)
            if kind is DataLoader and id(loader) not in self._loaders and batches_given(iterator) is not None:
                if not is_called_from(passes):  # else a resume makes it again, as it reads the tracked pass
                    self._untracked[iterator] = 0, 0
                self._check_lasting_state(loader)
            return gated(loader, iterator) if kind is DataLoader else iterator

        return __iter__

    def _next_of(self, kind: type[Any]) -> Callable[[Any], Any]:
        original = kind.__next__

        @functools.wraps(original)
        def __next__(wrapper: Any) -> Any:
            key, loops = id(wrapper), self._link.get()
            if (feed := self._engine.feeds.get(key)) is None or loops is None or is_called_from(passes):
                return original(wrapper)
            if key not in self._direct:
                feed.cursor.is_direct = True
                self._direct[key] = Pass(self._link, loops, feed)
            try:
                return next(self._direct[key])
            except StopIteration:
                del self._direct[key]
                raise

        return __next__

    def _check_lasting_state(self, loader: Any) -> None:
        """Only a first pass seeds persistent workers, so a new one would shift the global generator as well."""
        shuffles = id(getattr(loader.sampler, "generator", None)) not in self._generators
        if (loader.persistent_workers or shuffles) and self._outlives_a_boundary(loader):
            self._warn(_LASTING_LOADER, "persistent workers" if loader.persistent_workers else "a generator of its own")

    def _check_untracked(self) -> None:
        for iterator, (before, times) in list(self._untracked.items()) if self._untracked else ():
            if (now := batches_given(iterator) or 0) > before:
                self._untracked[iterator] = now, times + 1
                if times:
                    self._warn(OTHER_THREAD if iterator in self._link.in_other_threads else _LOADER)

    def _watch_replay(self, things: Things) -> None:
        roots, install = set(map(id, things.modules.values())), self._replay.enter_context

        def used(module: nn.Module, *_: object) -> None:
            if id(module) in roots and self._engine.has_later_weights and not self._link.callers.is_carrying():
                self._engine.heads.has_used_later_weights = True
                self._warn(LATER_WEIGHTS)

        install(watching_use(used))
        install(self._link.callers.counting_from(self))
        assert self._engine.resumed is not None
        kinds = [kind for loop in self._engine.resumed["loops"][-1:] for kind in loop["address"]]
        for feed in self._engine.feeds.values():
            if feed.kind in kinds:
                self._installed.enter_context(self._link.callers.counting_from(feed.cursor))


@contextmanager
def watching_use(used: Callable[..., None]) -> Iterator[None]:
    """Within the block, `used` gets each module that is called, copied or saved."""
    with (
        global_hooks_expected(),
        register_module_forward_pre_hook(unbroken_forward_hook(used)),
        _preceded(nn.Module, "state_dict", used),
        _preceded(nn.Module, "__reduce_ex__", used),  # deepcopy
    ):
        yield


def _with_parts(things: Iterable[Any]) -> set[int]:
    """The ids of objects, and of those that they wrap."""
    found, layer = set[int](), list(things)
    for _ in range(4):
        found.update(map(id, layer))
        held = [part for each in layer for part in getattr(each, "__dict__", {}).values()]
        held += [each for part in held if type(part) in (list, tuple) for each in part[:64]]
        layer = [each for each in held if isinstance(each, (*_SCHEDULERS, DataLoader))]
    return found


def _preceded(kind: type, name: str, hook: Callable[[Any], None]) -> Any:
    """A context in which each call of a method is told to the hook first."""
    original, hook = getattr(kind, name), uncompiled_hook(hook)

    @functools.wraps(original)
    def method(self: Any, *arguments: Any, **named: Any) -> Any:
        hook(self)
        return original(self, *arguments, **named)

    return replaced(kind, name, method)


def _only_allocates(optimizer: Optimizer) -> bool:
    """Whether this is the step without a rate and gradients, by which torch makes the state to load a checkpoint."""
    groups = optimizer.param_groups
    gradients = (each.grad for group in groups for each in group["params"] if each.grad is not None)
    return not any(group.get("lr", 1) for group in groups) and all(_is_zero(local(each)) for each in gradients)


def _is_zero(tensor: torch.Tensor) -> bool:
    """`any` has no kernel for the compressed sparse layouts, and on CUDA none for 8-bit floats."""
    if tensor.layout not in (torch.strided, torch.sparse_coo):
        tensor = tensor.values()
    return not (tensor.view(torch.uint8) if tensor.element_size() == 1 else tensor).any()
