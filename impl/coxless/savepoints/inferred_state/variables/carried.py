"""The state of a loop that lies in its variables."""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import islice, takewhile
from types import CodeType, FrameType, LazyImportType
from typing import Any

from torch import nn

from coxless._internal.introspection import frames
from coxless.savepoints._internal.introspection.kinds import ATOMS, Global, Kind, NotCarriedError, kind_of
from coxless.savepoints._internal.introspection.libraries import is_framework
from coxless.savepoints.inferred_state.script import frame_variables
from coxless.savepoints.inferred_state.script.flow import variables_of
from coxless.savepoints.inferred_state.script.liveness import Place, place_of
from coxless.savepoints.inferred_state.variables.carrier import CarriedVariables, Carrier, is_complete
from coxless.savepoints.inferred_state.variables.watched import MISSING

logger = logging.getLogger(__name__)

_TEMPORARY = "temporary"
"""The key of the saved variables that no later iteration reads."""


@dataclass
class _Scope:
    """A frame. It is not held: it holds the iterator that holds us, and all tensors of its function."""

    identity: object
    code: CodeType
    offset: int
    head: Place
    prefix: str
    before: dict[str, Any]
    changed: set[str] = field(default_factory=set)
    last: dict[str, Any] = field(default_factory=dict)


class Carried(CarriedVariables):
    """The variables of a loop that is beginning in `frame`, which is waiting for its first item.

    A variable is carried if the rest of the function can read it, and if the loop has assigned it or changed anything
    that it reaches. That includes generators and iterators through which the items pass, and the globals and closures
    of the functions that the loop can call.

    Args:
        frame: What `loop_frame()` returned.
        left_alone: Objects that are saved in another way.
        warn: Called like `Logger.warning` for what cannot be carried.
        roots: Objects that the loop can change without naming them, by name.
        alone: False if the caller gives `carrier.baseline` to an `InPlace` of its own.
        around: Gives a context in which `state_dict` reads the variables.
    """

    def __init__(
        self,
        frame: FrameType,
        *,
        left_alone: Iterable[object] = (),
        warn: Callable[..., None] = logger.warning,
        roots: Mapping[str, object] | None = None,
        alone: bool = True,
        around: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self._where = frames.line_of(frame)
        inner = takewhile(lambda each: each is not frame, frames.stack())
        between = [each for each in inner if _hands_on(each) and not is_framework(each.f_globals)]
        if between and between[0] is sys._getframe(1) and not frames.is_generator(between[0]):
            left_alone = [*left_alone, *frame_variables.self_of(between.pop(0))]  # It is the tracked loop itself.
        self.carrier = Carrier(f"The loop at {self._where}", frames.package_of(frame.f_globals), left_alone, warn)
        self._around, self._loaded = around, False
        self._last: dict[str, Any] = {"variables": {}, "changes": {}, "rare": {}}
        self._scopes = [
            self._begin(each, f"{each.f_code.co_name}#{depth}:" if depth else "")
            for depth, each in enumerate([frame, *reversed([each for each in between if frames.is_generator(each)])])
        ]
        iterators = reversed([each for each in between if not frames.is_generator(each)])
        self._scopes += [self._begin(each, f"{each.f_code.co_qualname}#{n}:") for n, each in enumerate(iterators)]
        self.carrier.complete(roots or {}, alone=alone)

    @property
    def objects(self) -> Mapping[str, Any]:
        """What the script's own variables reached when the loop began, by path. Nothing after `close()`."""
        return self.carrier.objects

    def state_dict(self) -> dict[str, Any]:
        """Returns the carried variables as a tree that shares nothing with them, and that nobody may change.

        Its key "rare" holds what is large or long, as a dictionary of parts. A key of that always names
        the same content, and the dictionary is the same object for as long as it has the same keys. The frame may be
        at any place in the loop. After `close()`, the last tree is returned.
        """
        if self._scopes:
            with self._around():
                for scope, frame in self._running():
                    scope.last = self._variables(scope, frame)
                self._last = self.carrier.tree({key: each for one in self._scopes for key, each in one.last.items()})
            live = {scope.prefix + name for scope in self._scopes for name in scope.head.live}
            if temporary := sorted(self._last["variables"].keys() - live):
                self._last[_TEMPORARY] = temporary
        return self._last

    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        """Writes what `state_dict()` returned in an earlier start into the frame, and into the objects that it reaches.

        only_carried: for a tree from the middle of the loop's body, leave the variables that are made anew in each
        iteration. They may follow from the number of ranks.

        Raises RuntimeError after `close()`, or if the loop's function is not among the callers.
        """
        running = list(self._running())
        if not running:
            raise RuntimeError(f"the loop at {self._where} is not running, so its variables cannot be restored")
        has_run = self._loaded or running[-1][1].f_lasti != running[-1][0].offset
        decoder = self.carrier.load(tree, reuse=has_run, exactly=has_run and not only_carried)
        if not self._loaded:  # A later tree is from the middle of the body, and has its temporaries too.
            known = {scope.prefix + name for scope in self._scopes for name in variables_of(scope.code)}
            known.update(tree.get(_TEMPORARY, ()))
            self.carrier.uncarried.unnamed |= {key: each for key, each in tree["variables"].items() if key not in known}
        self._loaded = True
        for scope, frame in running:
            names = variables_of(scope.code)
            present, values = frame_variables.read(frame, names), {}
            assigned = self._variables(scope, frame) if has_run and not only_carried and is_complete(tree) else {}
            for name in set(names) - scope.head.made_anew if only_carried else names:
                if (key := scope.prefix + name) in tree["variables"]:
                    try:
                        values[name] = decoder.value(tree["variables"][key], present.get(name))
                    except NotCarriedError as error:
                        self.carrier.uncarried.add_unrestored(name, error)
                elif key in assigned and name in scope.before and name in scope.head.live:
                    values[name] = scope.before[name]  # Code that ran again on later weights has assigned it.
            scope.changed.update(values)
            frame_variables.write(frame, values)
        self.carrier.uncarried.tell()

    def close(self) -> None:
        """Lets go of the loop's objects."""
        self.carrier.close()
        self._scopes = []

    def _begin(self, frame: FrameType, prefix: str) -> _Scope:
        code, baseline = frame.f_code, self.carrier.baseline
        head = place_of(code, frame.f_lasti)
        values = frame_variables.read(frame, variables_of(code))
        given = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] + code.co_freevars
        known = len(baseline.objects)
        baseline.add_globals(code, frame.f_globals)
        self._look_for_positions(known)
        for name in sorted(values, key=lambda name: name not in given):
            known = len(baseline.objects)
            if name in head.live or name in given:
                baseline.add(prefix + name, values[name], outlives=name in given)
            elif issubclass(type(values[name]), nn.Module | type):
                baseline.name(prefix + name, values[name])
            if name in head.live and name in head.loaded:
                self._look_for_positions(known)
        for name in head.assigned_globals:
            if watched := baseline.mark(Global(frame.f_globals, name).path):
                watched.keys.add(name)
        before = {name: value for name, value in values.items() if name in head.live or type(value) in ATOMS}
        return _Scope(_identity(frame), code, frame.f_lasti, head, prefix, before)

    def _running(self) -> Iterator[tuple[_Scope, FrameType]]:
        """The scopes whose frames are on the stack, from the innermost."""
        wanted = {scope.identity: scope for scope in self._scopes}
        for frame in frames.stack():
            scope = wanted.get(_identity(frame))
            if scope is not None and scope.code is frame.f_code:
                yield scope, frame
                if not scope.prefix:
                    return

    def _variables(self, scope: _Scope, frame: FrameType) -> dict[str, Any]:
        head, uncarried = scope.head, self.carrier.uncarried
        here = head if frame.f_lasti == scope.offset else place_of(scope.code, frame.f_lasti)
        has_moved_on = scope.prefix and here is not head and here.calls_next and not head.resumable
        if has_moved_on and not frame_variables.returns_result(scope.code, scope.offset):
            uncarried.add(scope.code.co_name, "a generator that reads ahead")
        live = head.live if here is head else head.live | here.live
        trees = {}
        for name, value in frame_variables.read(frame, [*live, *head.unlikely, *head.deleted]).items():
            if type(scope.before.get(name)) is LazyImportType and name not in head.assigned:
                continue  # The next process resolves it again, and the baseline warns if it has state.
            plain = type(value) in ATOMS
            if scope.before.get(name, MISSING) is not value:
                scope.changed.add(name)
            # A number that the loop assigns may begin otherwise next time, from a file that has been saved since.
            if name not in scope.changed and not (plain and name in head.assigned):
                continue
            if plain:
                trees[scope.prefix + name] = self.carrier.encoded(value)
            elif name not in live:
                if name in head.deleted and name in head.assigned:
                    trees[scope.prefix + name] = None
            elif kind_of(type(value)) is not Kind.REPORTER:
                try:
                    trees[scope.prefix + name] = self.carrier.encoded(value)
                except NotCarriedError as error:
                    if name in head.live:  # What was made since the head of the loop is made again.
                        uncarried.add(name, error, value)
        return trees

    def _look_for_positions(self, start: int) -> None:
        for path, value in islice(self.carrier.baseline.objects.items(), start, None):
            self.carrier.note_position(path, value)


def _hands_on(frame: FrameType) -> bool:
    return frames.is_generator(frame) or (frame.f_code.co_name == "__next__" and frame.f_code.co_argcount == 1)


def _identity(frame: FrameType) -> object:
    """Each call of an iterator's `__next__` has a new frame, so that is known by the iterator."""
    if frames.is_generator(frame) or not _hands_on(frame):
        return id(frame)
    return id(frame.f_code), *map(id, frame_variables.self_of(frame))
