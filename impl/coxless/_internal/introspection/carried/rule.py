"""Refuses a running loop that carries state in the script's own variables."""

import ast
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import dropwhile, islice
from types import FrameType
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.amp import GradScaler

from coxless._internal.introspection.carried.accesses import CONTENT, Access, Frames, Key
from coxless._internal.introspection.carried.objects import MISSING, OURS, Held, attribute_of, is_script
from coxless._internal.introspection.carried.places import Exempt, Places, Scope
from coxless._internal.introspection.carried.reader import Reader
from coxless._internal.introspection.carried.source import (
    Statement,
    counters_of,
    is_assigned_between,
    loop_at,
    names_in,
    tree_of,
)
from coxless._internal.introspection.frames import is_generator, line_of, module_of, package_of, stack
from coxless._internal.introspection.packages import in_packages

_FIRST_PASSES = 3
"""After each of them all marks are compared."""
_MARKS, _EVERY = 8, 8
"""Later, so many are compared in turn, after so many passes. Without source it is after each."""
_LOOPS = ("coxless.training", "coxless.savepoints", "coxless._internal")


class State(NamedTuple):
    """The training state, which a loop may change."""

    roots: Sequence[object]
    """These objects, and all that they hold."""
    alone: Sequence[object] = ()
    """These objects, but not what they hold."""
    copies: Sequence[object] = ()
    """These are saved, but come back as copies. So a loop must not change them through a variable of its own."""
    loaders: Sequence[object] = ()
    """The position of an iterator over one of these is saved."""
    callbacks: Sequence[object] = ()
    """The script's functions that are called between two passes."""


class _Left(NamedTuple):
    """A change that an earlier loop has left behind."""

    mark: object
    line: str
    loop: tuple[str, int]
    """The file and the last line of that loop."""


class Variables:
    """The rule for all loops of one training."""

    def __init__(self) -> None:
        self.own: set[str] = set()
        """The names that the script has declared as its own."""
        self.temporaries: set[str] = set()
        self.left: dict[Key, _Left] = {}

    def declare(self, names: Sequence[object]) -> None:
        """Exempt variables from the rule. Raises TypeError or ValueError for what is no name."""
        for name in names:
            if not isinstance(name, str):
                raise TypeError(
                    f'local() takes the names of variables, as in local("t0"), and got a {type(name).__name__}'
                )
            if not all(part.isidentifier() or part.isdigit() for part in name.split(".")) or name[0].isdigit():
                raise ValueError(
                    f'{name!r} is no name of a variable: give each as an argument, as in local("t0", "self.meter")'
                )
        self.own.update(map(str, names))


def loop_frames() -> list[FrameType]:
    """Return the frames through which a loop is fetching an item, from the innermost, and one more around them."""
    found = []
    frames = dropwhile(lambda each: in_packages(module_of(each), _LOOPS), stack())
    for frame in frames:
        found.append(frame)
        if not _hands_on(frame):
            break
    return [*found, *islice(frames, 1)]


def _hands_on(frame: FrameType) -> bool:
    return is_generator(frame) or frame.f_code.co_name in ("__next__", "__iter__")


class Watch:
    """One running loop. Make it, and call its methods, while the loop is fetching an item.

    It keeps no frame, since that would keep the loop's iterator from being closed.
    """

    def __init__(self, variables: Variables, state: Callable[[], State], item: type | None = None) -> None:
        """Reads the loop's source. If the loop yields objects of the class `item`, it must not be given others."""
        self._variables, self._item = variables, item
        self._passes = self._turn = 0
        self._lines: dict[int, range] = {}
        self._partners: list[tuple[int, str]] = []
        self._marks: list[tuple[Access, object]] = []
        self._writes: list[tuple[Access, object]] = []
        self._frames: set[int] = set()
        self._end = "", 0
        """The file and the last line of the loop."""
        self.found: dict[str, str] = {}
        """The line that changes each offending variable, by its name."""
        self.has_own_scaler = False
        """Whether the body uses an enabled GradScaler that is no part of the training state."""
        frames = loop_frames()
        self._start = [(id(each), each.f_lineno) for each in frames]
        self.where = line_of(frames[0]) if frames else ""
        if loops := _loops_in(frames):
            self.where = line_of(loops[-1][0])
            self._read(loops, state())

    def _read(self, loops: list[tuple[FrameType, Statement | None]], state: State) -> None:
        variables, home = self._variables, {"__main__", package_of(loops[-1][0].f_globals)} - set(OURS)
        frames = {id(frame): frame.f_locals for frame, _ in loops}
        scopes = [_scope_of(frame) for frame, _ in loops]
        own = [_resolved(name, scope, frames) for name in variables.own for scope in scopes]
        held = Held(state.roots, home, [*state.alone, *own])
        places = Places(frames, Exempt(held, variables.own, state.loaders), home, variables.temporaries)
        accesses = places.accesses
        for (frame, loop), scope in zip(loops, scopes, strict=True):
            reader, places.line = Reader(places, scope), line_of(frame)
            if loop is None:
                reader.watch(frame.f_code, scope, scope.names)
                continue
            self._lines[id(frame)] = range(loop.lineno, (loop.end_lineno or 0) + 1)
            self._end = scope.file, loop.end_lineno or 0
            reader.loop(loop, frame.f_lineno, counters_of(loop) if self._item else ())
            if self._item and frame is loops[0][0]:
                self._partners = [(id(frame), name) for name in sorted(_partners_in(loop) - variables.own)]
        reads = dict(accesses.reads)
        self.has_own_scaler = any(isinstance(each, GradScaler) and each.is_enabled() for each in places.alive)
        for each in state.callbacks:
            reader.invoke(places.known("the callback", each), [], {})
        # A callback sees each update once, and may count or log as it likes. Only an average of weights is state.
        tensors = {id(each) for each in places.alive if isinstance(each, Tensor | nn.Module)}
        accesses.reads = reads | {key: each for key, each in accesses.reads.items() if key[0] in tensors}
        copies = {id(each) for each in state.copies}
        writes = [each[0] for each in accesses.writes.values() if each]
        for access in (*accesses.carried(), *(each for each in writes if each.place.key[0] in copies)):
            self.found.setdefault(access.place.label, f"changed at {access.line}")
        self._check_earlier_loops(reads.values(), loops[-1][0], frames)
        variables.temporaries |= places.new
        flags = places.flags if self._lines else ()
        watched = [
            each
            for key, each in accesses.reads.items()
            if (key in places.measured if key[1] is CONTENT else key not in flags)
        ]
        self._marks = [(each, each.place.mark(frames)) for each in watched]
        self._writes = [(each, each.place.mark(frames)) for each in writes if self._lines]
        self._frames = set(frames)

    def _check_earlier_loops(self, reads: Iterable[Access], frame: FrameType, frames: Frames) -> None:
        """A restart skips a completed loop, so what that has changed is lost."""
        tree = tree_of(frame.f_code)
        for place, *_ in reads:
            left = self._variables.left.get(place.key)
            if left is None or left.mark != place.mark(frames) or tree is None or left.loop == self._end:
                continue
            if not is_assigned_between(tree, place.label, left.loop[1], frame.f_lineno):
                self.found.setdefault(place.label, f"changed by an earlier loop, at {left.line}")

    def is_running(self) -> bool:
        """Return whether the item that is being fetched is for this loop, and not for another over its iterator."""
        if self._lines and self._passes > _FIRST_PASSES and self._passes % _EVERY:
            return True
        now = [(id(each), each.f_lineno) for each in loop_frames()]
        return now == self._start or any(line in self._lines.get(number, ()) for number, line in now)

    def _locals(self) -> Frames | None:
        frames = {id(each): each.f_locals for each in loop_frames() if id(each) in self._frames}
        return frames if len(frames) == len(self._frames) else None

    def compare(self, *, fully: bool = False) -> None:
        """Add to `found` what has changed since the loop began. Call it after each pass."""
        self._passes += 1
        fully = fully or self._passes <= _FIRST_PASSES
        is_due = fully or not self._lines or self._passes % _EVERY == 0
        if not (is_due and (self._marks or self._partners)) or (frames := self._locals()) is None:
            return
        for number, name in self._partners:
            if self._item and not isinstance(frames[number].get(name), self._item):
                self.found.setdefault(name, f"drawn from another iterator at {self.where}")
        self._partners, marks = [], self._marks
        if not fully and len(marks) > _MARKS:
            self._turn = (self._turn + _MARKS) % len(marks)
            marks = [marks[self._turn - number] for number in range(_MARKS)]
        for access, mark in marks:
            if access.place.mark(frames) != mark:
                self.found.setdefault(access.place.label, f"read at {access.line}")

    def end(self) -> None:
        """Note what the loop leaves behind for later ones."""
        if self._writes and (frames := self._locals()) is not None:
            for access, mark in self._writes:
                if (now := access.place.mark(frames)) != mark:
                    self._variables.left[access.place.key] = _Left(now, access.line, self._end)

    def findings(self) -> tuple[str, str]:
        """Return a list of the offending variables with their lines, and their names as the arguments of `local`."""
        named: dict[str, str] = {}
        for label, line in self.found.items():
            named.setdefault(re.sub(r"\[.*", "", label), line)
        inner = {name for name in named for other in named if name.startswith(f"{other}.")}
        names = [name for name in named if name not in inner]
        return "".join(f"\n  {name}: {named[name]}" for name in names), ", ".join(f'"{name}"' for name in names)


def _loops_in(frames: list[FrameType]) -> list[tuple[FrameType, Statement | None]]:
    """Return the script's frames that loop, with their statements. A frame without source has none."""
    loops: list[tuple[FrameType, Statement | None]] = []
    has_outermost = len(frames) > 1 and not _hands_on(frames[-2])
    inner, outermost = (frames[:-1], frames[-1]) if has_outermost else (frames, None)
    home: Collection[str] = {package_of(each.f_globals) for each in inner[-1:]}
    for frame in inner:
        if not is_script(frame.f_globals, home):
            continue
        if (tree := tree_of(frame.f_code)) is None:
            loops.append((frame, None))
        elif loop := loop_at(tree, frame, by_call=False):
            loops.append((frame, loop))
        elif frame is inner[-1] and outermost and _returns_next(tree, frame.f_lineno):
            around = tree_of(outermost.f_code) if is_script(outermost.f_globals, home) else None
            if around is not None and (loop := loop_at(around, outermost, by_call=True)):
                loops.append((outermost, loop))
    return loops


def _returns_next(tree: ast.AST, line: int) -> bool:
    """Return whether a function only fetches an item for its caller, since it calls `next` and no `backward`."""
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    names = {(getattr(each.func, "id", getattr(each.func, "attr", "")), each.lineno == line) for each in calls}
    return ("next", True) in names and not {"backward", "steps", "turns"} & {name for name, _ in names}


def _partners_in(loop: Statement) -> set[str]:
    """Return the variables that the body reads, if the head unpacks several, as from `zip`."""
    if not (isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple)) or "map" in names_in(loop.iter):
        return set()
    return names_in(loop.target) & set().union(*map(names_in, loop.body))


def _scope_of(frame: FrameType) -> Scope:
    code = frame.f_code
    names = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
    if isinstance(frame.f_locals, dict):  # the top level of a module, or of `exec` with two namespaces
        names = set() if frame.f_locals is frame.f_globals else set(frame.f_locals)
    return Scope(code.co_filename, frame.f_globals, names, frame)


def _resolved(name: str, scope: Scope, frames: Frames) -> Any:
    """Return the object that a dotted name means, or `MISSING`."""
    first, *others = name.split(".")
    fetch = scope.slot(first).fetch
    value = MISSING if fetch is None else fetch(frames)
    for each in others:
        value = attribute_of(value, each)
    return value
