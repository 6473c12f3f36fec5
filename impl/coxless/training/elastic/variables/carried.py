"""The state of a loop that lies in its variables."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import islice
from types import CodeType, FrameType
from typing import Any

from torch import nn

from coxless.training.elastic.variables import frames
from coxless.training.elastic.variables.baseline import Baseline
from coxless.training.elastic.variables.changes import apply, change_of
from coxless.training.elastic.variables.decoding import Decoder
from coxless.training.elastic.variables.encoding import Encoder
from coxless.training.elastic.variables.flow import variables_of
from coxless.training.elastic.variables.kinds import ATOMS, Global, Kind, NotCarriedError, is_framework, kind_of
from coxless.training.elastic.variables.liveness import Place, place_of
from coxless.training.elastic.variables.uncarried import Untracked, describe, has_position, resumes
from coxless.training.elastic.variables.watched import LARGE_BYTES, MISSING, Watched

logger = logging.getLogger(__name__)

_COSTLY_STEPS = 20
"""After so many savepoints in a row with a large copy, the user is told."""
_NOT_CARRIED = (
    "The loop at %s cannot carry %s. After a fault that begins anew, so results can differ. Keep such "
    "state in numbers, tensors and containers, or in an object with state_dict() and load_state_dict() that you pass "
    "to coxless.track(). Pass a loader to track() too, and open a log file with mode 'a'. What the loop "
    "makes once under `if epoch == k:` can be made in every epoch from then on, under `if epoch >= k:`."
)
_COSTLY = (
    "The loop at %s sends %.1f MB of `%s` to all ranks at each step, because a later step or the code after the loop "
    "may read it. Read only what you need of it within the step, or pass its owner to coxless.track()."
)


@dataclass
class _Scope:
    """A frame. It is not held: it holds the iterator that holds us, and all tensors of its function."""

    identity: int
    code: CodeType
    offset: int
    head: Place
    prefix: str
    before: dict[str, Any]
    changed: set[str] = field(default_factory=set)
    last: dict[str, Any] = field(default_factory=dict)


class Carried:
    """The variables of a loop that is beginning in `frame`, which is waiting for its first item.

    A variable is carried if the rest of the function can read it, and if the loop has assigned it or changed its value
    in place. That includes generators through which the items pass, and the globals and closures of the
    script's functions that the loop can call.

    Args:
        frame: What `loop_frame()` returned.
        left_alone: Objects that are saved in another way.
        warn: Called like `Logger.warning` for what cannot be carried.
        rarely: `state_dict` is not called at each step, so it can afford to compare everything. The caller saves
            the tensors among `objects` that change in place without a trace, and those of subclasses.
        around: Gives a context in which `state_dict` reads the variables.
    """

    def __init__(
        self,
        frame: FrameType,
        *,
        left_alone: Iterable[object] = (),
        warn: Callable[..., None] = logger.warning,
        rarely: bool = False,
        around: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        left_alone = list(left_alone)
        home = frames.package_of(frame.f_globals)
        self._where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        self._warn, self._rarely, self._around = warn, rarely, around
        self._tracked = set(map(id, left_alone))
        self._refused: dict[str, str] = {}
        self._told = 0
        self._costly: dict[str, int] = {}
        self._loaded = False
        self._undo: list[Watched] = []
        self._last: dict[str, Any] = {"variables": {}, "changes": {}, "rare": {}}
        baseline = Baseline(home, left_alone)
        between = []
        for each in frames.stack():
            if each is frame:
                break
            if frames.is_generator(each) and not is_framework(each.f_globals):
                between.append(each)
        self._scopes = [
            self._begin(each, f"{each.f_code.co_name}#{depth}:" if depth else "", baseline)
            for depth, each in enumerate([frame, *reversed(between)])
        ]
        baseline.add_assigned_attributes()
        self._open: tuple[Baseline, Encoder, Untracked] | None
        untracked = Untracked(baseline.objects, left_alone, tensors=not rarely)
        self._open = baseline, Encoder(baseline, rarely=rarely), untracked
        self._savepoints = 0
        self._tell()

    @property
    def objects(self) -> Mapping[str, Any]:
        """What the loop could reach when it began, by path. Nothing after `close()`."""
        return self._open[0].objects if self._open else {}

    def state_dict(self) -> dict[str, Any]:
        """Returns the carried variables as a tree that shares nothing with them, and that nobody may change.

        Its key "rare" holds what is large or long, as a dictionary of parts. A key of that always names
        the same content, and the dictionary is the same object for as long as it has the same keys. The frame may be
        at any place in the loop. After `close()`, the last tree is returned.
        """
        if self._open is not None:
            with self._around():
                self._read(*self._open)
        return self._last

    def _read(self, baseline: Baseline, encoder: Encoder, untracked: Untracked) -> None:
        variables = {}
        for scope, frame in self._running():
            scope.last = self._variables(scope, frame, encoder)
        for scope in self._scopes:
            variables.update(scope.last)
        changes = {}
        for watched in baseline.changes(exactly=self._rarely):
            copied = encoder.copied
            try:
                changes[watched.path] = change_of(watched, encoder, self._refuse)
            except NotCarriedError as error:
                self._refuse(watched.path, error)
            self._count(watched.path, encoder.copied - copied)
        self._last = {"variables": variables, "changes": changes, "rare": encoder.finish()}
        self._savepoints += 1
        if self._rarely or self._savepoints.bit_count() == 1:  # Ever more seldom, since it may wait for a GPU.
            for path in untracked.changed():
                self._refused.setdefault(path, "it changes, and is not tracked")
        self._tell()

    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        """Writes what `state_dict()` returned in an earlier entry into the frame, and into the objects that it reaches.

        only_carried: for a tree from the middle of the loop's body, leave the variables that are made anew in each
        iteration. They may follow from the number of ranks.

        Raises RuntimeError after `close()`, or if the loop's function is not among the callers.
        """
        running = list(self._running())
        if self._open is None or not running:
            raise RuntimeError(f"the loop at {self._where} is not running, so its variables cannot be restored")
        baseline = self._open[0]
        decoder = Decoder(baseline, tree["rare"], reuse=self._loaded or running[-1][1].f_lasti != running[-1][0].offset)
        self._loaded = True
        for path, change in tree["changes"].items():
            try:
                if path not in baseline.watched:
                    raise NotCarriedError("not there this time")
                apply(change, baseline.mark(path), decoder, self._refuse)
            except NotCarriedError as error:
                self._refuse(path, error)
        for scope, frame in running:
            names = variables_of(scope.code)
            present, values = frames.read(frame, names), {}
            for name in set(names) - scope.head.made_anew if only_carried else names:
                if (key := scope.prefix + name) in tree["variables"]:
                    try:
                        values[name] = decoder.value(tree["variables"][key], present.get(name))
                    except NotCarriedError as error:
                        self._refuse(name, error)
            scope.changed.update(values)
            frames.write(frame, values)
        self._tell()

    def close(self) -> None:
        """Lets go of the loop's objects, except for what `rewind()` needs."""
        if self._open is not None:
            self._undo = self._open[0].to_rewind()
            self._open, self._scopes = None, []

    def rewind(self) -> None:
        """Closes, and puts back what the loop changed in globals, closures and arguments.

        These outlive an entry. Without this, a survivor would keep what it did after the last savepoint.
        """
        self.close()
        while self._undo:
            self._undo.pop().rewind()

    def _begin(self, frame: FrameType, prefix: str, baseline: Baseline) -> _Scope:
        code = frame.f_code
        head = place_of(code, frame.f_lasti)
        values = frames.read(frame, variables_of(code))
        given = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] + code.co_freevars
        known = len(baseline.objects)
        baseline.add_globals(code, frame.f_globals, head.indexed)
        self._look_for_positions(baseline, known)
        for name in sorted(values, key=lambda name: name not in given):
            known = len(baseline.objects)
            if name in head.live or name in given:
                baseline.add(prefix + name, values[name], outlives=name in given, written=name in head.indexed)
            elif issubclass(type(values[name]), nn.Module | type):
                baseline.name(prefix + name, values[name])
            if name in head.live and name in head.loaded:
                self._look_for_positions(baseline, known)
        for name in head.assigned_globals:
            baseline.mark(Global(frame.f_globals, name).path).keys.add(name)
        before = {name: value for name, value in values.items() if name in head.live or type(value) in ATOMS}
        return _Scope(id(frame), code, frame.f_lasti, head, prefix, before)

    def _running(self) -> Iterator[tuple[_Scope, FrameType]]:
        """The scopes whose frames are on the stack, from the innermost."""
        wanted = {scope.identity: scope for scope in self._scopes}
        for frame in frames.stack():
            scope = wanted.get(id(frame))
            if scope is not None and scope.code is frame.f_code:
                yield scope, frame
                if not scope.prefix:
                    return

    def _variables(self, scope: _Scope, frame: FrameType, encoder: Encoder) -> dict[str, Any]:
        head = scope.head
        here = head if frame.f_lasti == scope.offset else place_of(scope.code, frame.f_lasti)
        if scope.prefix and here is not head and here.calls_next and not head.resumable:
            self._refused[scope.code.co_name] = "a generator that reads ahead"
        live = head.live if here is head else head.live | here.live
        trees = {}
        for name, value in frames.read(frame, [*live, *head.unlikely, *head.deleted]).items():
            plain = type(value) in ATOMS
            if scope.before.get(name, MISSING) is not value:
                scope.changed.add(name)
            # A number that the loop assigns may begin otherwise next time, from a file that has been saved since.
            if name not in scope.changed and not (plain and name in head.assigned):
                continue
            if plain:
                trees[scope.prefix + name] = value
            elif name not in live:
                if name in head.deleted and name in head.assigned:
                    trees[scope.prefix + name] = None
            elif kind_of(type(value)) is not Kind.REPORTER:
                copied = encoder.copied
                try:
                    trees[scope.prefix + name] = encoder.value(value)
                except NotCarriedError as error:
                    if name in head.live:  # What was made since the head of the loop is made again.
                        self._refuse(name, error, value)
                self._count(name, encoder.copied - copied)
        return trees

    def _count(self, path: str, copied: int) -> None:
        if copied < LARGE_BYTES or self._rarely:
            self._costly.pop(path, None)
            return
        self._costly[path] = self._costly.get(path, 0) + 1
        if self._costly[path] == _COSTLY_STEPS:
            self._warn(_COSTLY, self._where, copied / 1e6, path)

    def _look_for_positions(self, baseline: Baseline, start: int) -> None:
        for path, value in islice(baseline.objects.items(), start, None):
            if has_position(value) and not resumes(value, self._tracked):
                self._refused.setdefault(path, describe(value))

    def _refuse(self, path: str, error: NotCarriedError, value: Any = None) -> None:
        if path in self._refused:
            return
        if not has_position(value):
            self._refused[path] = str(error)
        elif not resumes(value, self._tracked):
            self._refused[path] = describe(value)

    def _tell(self) -> None:
        if len(self._refused) > self._told:
            new = list(self._refused.items())[self._told :]
            self._told = len(self._refused)
            self._warn(_NOT_CARRIED, self._where, ", ".join(f"`{path}` ({what})" for path, what in new))
