"""Edits that act through the head of an epoch: the code between the start of an iteration and the loop within it.

A resume runs that code again, and then restores the savepoint over it. So each loop records what it has found at its
start, and a new launch compares that with what the head builds now, as for the set-up. The hooks that a framework calls
at the start of a training or an epoch are its heads.

The following are only reported, and stay as saved until that code runs again, since the resume may have changed what
they follow from:

- tensors, and all values of a head that calls, copies or saves the model;
- what the script assigns after a completed loop, as between two phases;
- what a transformers callback assigns in `on_epoch_begin`, or to the optimizer;
- any value, if the script's source, arguments and settings are all as before.
"""

import copy
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from coxless._internal.state.changes import UNKNOWN, Change, Text, same
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.checksum import checksum
from coxless.savepoints._internal.introspection.kinds import ATOMS, Kind, kind_of
from coxless.savepoints._internal.plain import OPAQUE, is_assignable, plain
from coxless.savepoints.inferred_state.parts.scope import TRACKED, Scope, assign, assignable, read
from coxless.savepoints.inferred_state.script.places import Place, within_new
from coxless.savepoints.inferred_state.script.tensor_reads import on_tensor_read
from coxless.savepoints.rank.loops.engine import HeadEdits
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume

_HASHED_BYTES, _HASHED_ITEMS = 1 << 26, 1 << 16

Plain = dict[str, Any]
"""Plain values by path."""


class _Edit(NamedTuple):
    """A value that a head builds in another way than before. It is judged when the savepoint is restored."""

    then: Any
    now: Any
    may_apply: bool
    is_untrained: bool = False
    """The training has left it alone, so any other restored value follows from an edit of the set-up."""


class Heads(Part, HeadEdits):
    """A value applies only if the script was edited, and if the head has run on the state that it had then."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._resume: Resume | None = None
        self._entered: list[Plain] = []
        """For each active loop, the tracked values at its start."""
        self._hooked: Plain = {}
        """What the hooks of a framework have assigned."""
        self._opening: Plain | None = None
        self._edits: dict[str, _Edit] = {}
        self.has_used_later_weights = False
        """Whether a head has called the model or read any tensor, whose numbers may be those of the savepoint."""
        self._watching = ExitStack()

    def attach(self, resume: Resume | None) -> None:
        """Begin to look for edits if this is a new launch."""
        if resume is not None and "heads" in resume.own and self._scope.takes_edits and not resume.resized:
            self._resume = resume

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Record the tracked values."""
        if resume is None and loop.frame is not None:
            self._entered[loop.depth :] = [read(self._scope.tracked())]
        elif self._resume is not None and self._opening is None:
            self._opening = read(self._scope.tracked())

    def save(self, draft: Draft) -> None:
        """Add the records, with the values that have changed since. Most flags are True, and are left out."""
        entered = self._entered[: len(draft.own["loops"])]
        now = read(self._scope.tracked()) if entered else {}
        loops = [
            {
                "entered": {path: each for path, each in then.items() if each is not True},
                "trained": [path for path, each in then.items() if not same(each, now.get(path))],
            }
            for then in entered
        ]
        draft.own["heads"] = {"loops": loops, "hooked": dict(self._hooked)}

    def begin_head(self) -> None:
        """Record the tracked values before a resume repeats a head."""
        if self._resume is not None:
            self._opening = read(self._scope.tracked())
            self._watching.enter_context(on_tensor_read(self._tensor_is_read))

    def _tensor_is_read(self) -> None:
        self.has_used_later_weights = True

    def end_head(self, depth: int, restore: Callable[[], None], *, has_skipped: bool) -> None:
        """The head has come to the loop that resumes. Restore its variables, except for the edited ones.

        has_skipped: it has passed a completed loop, so the code after that has seen other state than before.
        """
        self._watching.close()
        resume, is_faithful = self._resume, not (has_skipped or self.has_used_later_weights)
        if resume is None or self._opening is None or not (is_faithful or resume.context.is_script_edited):
            restore()
            return
        applies = is_faithful and resume.context.is_script_edited
        self._compare_tracked(resume, depth, self._opening, applies=applies)
        if not depth:
            return
        found = ((each, self._comparable(each.value)) for each in self._carried())
        built = [(each, now, _kept(each.value)) for each, now in found if now is not OPAQUE]
        fresh = assignable(each for each, _, _ in built)
        restore()
        restored = {each.path: (each, self._comparable(each.value)) for each in self._carried()}
        for first, now, value in built:
            place, then = restored.get(first.path, (first, UNKNOWN))
            if then is OPAQUE or same(then, now):
                continue
            if place.path in fresh:
                self._scope.fresh[place.path] = fresh[place.path]
            if not self._scope.is_reading(value):
                self._edits[place.path] = edit = _Edit(then, now, applies and is_assignable(value))
                if edit.may_apply and place.value is first.value:  # now, so that the loop begins with it
                    assign(place, value)
                elif edit.may_apply:
                    place.assign(first.value)

    def _compare_tracked(self, resume: Resume, depth: int, opening: Plain, *, applies: bool) -> None:
        record = resume.own["heads"]["loops"][depth]
        trained = set(map(_in_any_group, record["trained"]))
        later = tuple(f"{TRACKED}{name}." for name in resume.own["objects"]["large"])
        for path, now in read(self._scope.tracked()).items():
            then, is_assigned = (
                record["entered"].get(path, type(now) is bool or UNKNOWN),
                not same(opening.get(path), now),
            )
            if self._scope.is_reading(now):
                continue
            may_apply = applies and _in_any_group(path) not in trained and not path.startswith(later)
            if is_assigned and (may_apply or not same(then, now)):
                self._edits[path], self._scope.fresh[path] = _Edit(then, now, may_apply, is_untrained=True), now
            elif may_apply and path != _in_any_group(path) and not path.endswith(".lr"):  # only a rate is recomputed
                self._edits[path] = _Edit(then, now, may_apply, is_untrained=True)
            elif may_apply and not same(then, now):  # the head assigned it then, and does not now
                self._edits[path] = _Edit(then, now, may_apply)

    def _carried(self) -> list[Place]:
        return list(within_new(self._scope.carried(), self._scope.baseline))

    def _comparable(self, value: Any) -> Any:
        """The plain value, or a description. Without an edit only numbers count, and no timestamp or copied weight."""
        if self._resume is None or not self._resume.context.is_script_edited:
            return plain(value) if type(value) in (bool, int, float) else OPAQUE
        if (found := plain(value)) is not OPAQUE or type(value) in ATOMS:
            return found
        text = _described(value, self._scope.baseline.paths.get(id(value)))
        return Text(text) if text else OPAQUE

    @contextmanager
    def hook(self, *, is_faithful: bool) -> Iterator[None]:
        """Record what a framework's hook assigns. is_faithful: in a resume it finds the attributes as it did before."""
        scope = self._scope
        before = read([*scope.carried(), *scope.tracked()])
        with self._watching:
            self.begin_head()
            yield
        is_faithful &= not self.has_used_later_weights
        found = [*scope.carried(), *scope.tracked()]
        assigned = {path: each for path, each in read(found).items() if not same(before.get(path, UNKNOWN), each)}
        fresh = assignable(each for each in found if each.path in assigned)
        self._hooked |= assigned
        scope.fresh |= fresh
        if (resume := self._resume) is None:
            return
        is_edited = resume.context.is_script_edited
        for path, now in assigned.items():
            then = resume.own["heads"]["hooked"].get(path, UNKNOWN)
            is_comparable = is_faithful and is_assignable(fresh[path]) and not path.startswith(TRACKED)
            if (is_edited or is_comparable) and not same(then, now) and not scope.is_reading(fresh.get(path)):
                self._edits[path] = _Edit(then, now, is_edited and is_comparable)

    def verify(self, resume: Resume) -> None:
        """Apply each edit whose value the loop has left alone, and name the others."""
        for place in [*self._carried(), *self._scope.tracked()] if self._edits else ():
            if (edit := self._edits.get(place.path)) is None or place.path in resume.amendments:
                continue
            saved, name = self._comparable(place.value), f"`{place.label}`"
            is_tracked = place.path.startswith(TRACKED)
            if saved is OPAQUE:
                continue
            if edit.may_apply and not is_tracked and same(saved, edit.now):  # `end_head` has assigned it
                resume.context.note(Change(name, edit.then, edit.now, True, edit.then))
            elif edit.may_apply and type(edit.now) is not Text and (edit.is_untrained or same(saved, edit.then)):
                resume.amend(place, Change(name, edit.then, edit.now, True, saved))
            elif not (edit.may_apply and is_tracked):  # else an edit of the set-up has decided it
                resume.amend(place, Change(name, edit.then, edit.now, False, saved))

    def amend(self, resume: Resume) -> None:
        """Go on with the savepoint's records, as the edits have changed them."""
        now, saved = read(self._scope.tracked()), resume.own.get("heads")
        unknown = [{"entered": dict.fromkeys(now), "trained": now}] * len(resume.own["loops"])
        self._entered = [
            now | {path: each["entered"].get(path, True) for path in each["trained"]}
            for each in (saved["loops"] if saved else unknown)
        ]
        if saved:
            self._hooked |= {path: each for path, each in saved["hooked"].items() if path not in resume.amendments}
        self._watching.close()
        self._resume, self._opening, self._edits = None, None, {}


def _described(value: Any, path: str | None) -> str:
    """Text that differs if a value is replaced or refilled; "" for data. path: its name if the set-up has made it."""
    cls, kind = type(value), kind_of(type(value))
    if kind in (Kind.TENSOR, Kind.ARRAY) and path is None:
        is_readable = (kind is Kind.ARRAY or storage_of(value)) and value.nbytes <= _HASHED_BYTES
        return f"{[*value.shape]} #{checksum(value, thorough=True)[0]:x}" if is_readable else ""
    if cls in (list, tuple, set, frozenset, dict):  # the values of a dictionary are places of their own
        if len(value) > _HASHED_ITEMS:
            return ""
        items = [repr(each) if type(each) in ATOMS else type(each).__name__ for each in value]
        return f"{cls.__name__}({', '.join(items if cls in (list, tuple) else sorted(items))})"
    return repr(value) if kind is Kind.CONSTANT else path or f"a {cls.__name__}"


def _kept(value: Any) -> Any:
    """A restore may refill a container in place."""
    return copy.copy(value) if type(value) in (list, set, dict) else value


def _in_any_group(path: str) -> str:
    """An edit may renumber the parameter groups."""
    return re.sub(r"\[\d+\]", "", path)
