"""Values that both the script and the training set: lists are merged, conflicts are named, and `--reset` decides."""

import copy
from collections.abc import Callable, Iterable
from contextlib import suppress
from marshal import dumps
from typing import Any

import xxhash

from coxless._internal.state.changes import UNKNOWN, Change, Text, merged_list, same
from coxless.protocol.text import printable
from coxless.runtime.config import Settings
from coxless.savepoints._internal.plain import ITEMS, is_assignable, plain
from coxless.savepoints.inferred_state.parts.scope import TRACKED, Scope, read
from coxless.savepoints.inferred_state.script import timers
from coxless.savepoints.inferred_state.script.places import FIELDS, Place
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume

_NAMED = 6
_WITHOUT_REFERENCES = 2
"""The last version of marshal whose bytes do not depend on which equal items are one object."""
_NO_SUCH_VALUE = (
    "--reset %s has no effect: the script gives no number, string, list or small tensor of that name "
    "before the place where it resumes. Use a name as the table of edits shows it."
)
_ENDED_AT_ONCE = (
    "This launch has ended at once, after it had restored %s. If one of these says that an earlier launch was to stop, "
    "add --reset with its name. To train anew, give an empty checkpoint folder."
)
_TIME_BUDGET = (
    "`%s` adds up times, is compared with a limit, and goes on from %.4g. If that limit is for each launch, add "
    "--reset %s."
)


class Conflicts(Part):
    """Compares the variables, attributes and named values that a savepoint restores with those of the set-up."""

    def __init__(self, scope: Scope, rank: int, warn: Callable[..., None]) -> None:
        self._scope = scope
        self._warn: Callable[..., None] = (lambda *_: None) if rank else warn
        self._restored: dict[str, tuple[str, Any]] = {}
        """By label, the name and the value of all that differs from the set-up's after the resume."""
        self._sources: list[str] = []
        self._has_loops = False
        self._tracked = {path: each for path, each in read(scope.tracked()).items() if _is_compared_here(path, each)}
        self._long: dict[str, str] = {}
        """By path, the `_description` of each list or dictionary that is too long for `plain`."""
        self._initial: dict[str, Any] = {}
        """Copies of those that `--reset` names."""
        self._describe(scope.tracked())

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Describe the long lists and dictionaries, before any variable is restored."""
        if not loop.depth:
            self._describe(self._scope.carried())

    def _describe(self, found: Iterable[Place]) -> None:
        wanted = Settings().reset()
        for place in found:
            if text := _description(place.value):
                self._long[place.path] = text
                if place.label in wanted:
                    self._initial[place.path] = copy.deepcopy(place.value)

    def save(self, draft: Draft) -> None:
        """Add what the set-up has built. A string that has stayed as it is may be a secret, and is left out."""
        built = self._scope.built
        changed = (each for each in self._scope.changed() if each.path in built)
        draft.own["built long"] = dict(self._long)
        draft.own["built"] = self._tracked | {
            each.path: built[each.path]
            for each in changed
            if type(each.value) in (bool, int, float) or not same(plain(each.value), built[each.path])
        }

    def verify(self, resume: Resume) -> None:
        """Decide which values replace restored ones."""
        scope = self._scope
        if not scope.takes_edits:
            return
        then, now, wanted = resume.own.get("built", {}), scope.built | self._tracked, Settings().reset()
        found, self._has_loops = [*scope.carried(), *scope.tracked()], bool(resume.own["loops"])
        for place in found:
            path, fresh = place.path, scope.fresh.get(place.path, UNKNOWN)
            if path in self._long:
                self._compare_long(resume, place)
            elif place.label in wanted and fresh is not UNKNOWN:
                resume.amend(
                    place,
                    Change(f"`{place.label}`", then.get(path, UNKNOWN), plain(fresh), True, plain(place.value)),
                    fresh,
                )
            elif path not in resume.amendments and not scope.is_reading(fresh):
                if path in then and path in now and not resume.resized:
                    _merge(resume, place, then[path], now[path])
                is_own = not path.startswith(TRACKED) or place.label.startswith("state.")
                if is_own and fresh is not UNKNOWN and not same(value := plain(place.value), plain(fresh)):
                    self._restored[place.label] = place.name, value
        self._sources = timers.sources(scope.baseline) if self._restored else []
        known = [each.label for each in found if each.path in scope.fresh or each.path in self._initial]
        known += [*resume.context.unplaced, *(each.strip("`") for each in resume.context.amendments)]
        for name in set(wanted).difference(known):
            self._warn(_NO_SUCH_VALUE, printable(name))
        self._name_time_budgets()

    def _compare_long(self, resume: Resume, place: Place) -> None:
        """One that the training has changed stays as saved, unless `--reset` names it."""
        now, initial = self._long[place.path], self._initial.get(place.path)
        then = resume.own.get("built long", {}).get(place.path, now)
        if (initial is not None or then != now) and not resume.resized:
            saved, applies = Text(_description(place.value) or "?"), initial is not None
            resume.amend(place, Change(f"`{place.label}`", Text(then), Text(now), applies, saved), initial)

    def _name_time_budgets(self) -> None:
        """Only the user knows whether such a limit is for the whole training, or for each launch."""
        sums = {label: pair for label, pair in self._restored.items() if type(pair[1]) is float}
        code = timers.parsed(self._sources) if sums else []
        names = timers.summed_durations(code)
        for label, (name, value) in sums.items():
            if name in names and timers.is_compared([name], code):
                self._warn(_TIME_BUDGET, printable(label), value, printable(label))

    def ended_at_once(self, *, has_stepped: bool) -> bool:
        """Name the restored values that may have ended the training, and return whether there are any."""
        if not (has_stepped or self._has_loops):  # a Trainer that makes no step was finished
            return False
        tested = () if has_stepped else timers.exit_conditions(timers.parsed(self._sources))
        found = sorted(self._restored.items(), key=lambda pair: pair[1][0] not in tested)
        named = [f"`{label} = {each!s:.40}`" for label, (name, each) in found if name in tested or type(each) is bool]
        if named:
            self._warn(_ENDED_AT_ONCE, printable(", ".join(named[:_NAMED])))
        return bool(named)


def _is_compared_here(path: str, value: object) -> bool:
    """`Edits` has the numbers of the tracked objects, since the set-up may read them."""
    is_derived = ".param_groups[" in path or path.endswith((".base_lrs", ".min_lrs", ".max_lrs"))
    return type(value) in (str, list, tuple) and not is_derived


def _description(value: Any) -> str:
    """Return the length and a checksum of a list or a dictionary of plain data that is too long for `plain`, or ""."""
    if type(value) in (list, dict) and len(value) > (ITEMS if type(value) is list else FIELDS):
        with suppress(ValueError):  # it holds other objects
            return f"{len(value)} items #{xxhash.xxh32_hexdigest(dumps(value, _WITHOUT_REFERENCES))}"
    return ""


def _merge(resume: Resume, place: Place, then: Any, now: Any) -> None:
    saved = plain(place.value)
    if same(then, now) or same(saved, now):
        return
    merged = merged_list(then, saved, now) if is_assignable(place.value) and resume.context.is_fresh else None
    resume.amend(place, Change(f"`{place.label}`", then, now, merged is not None, saved), merged)
