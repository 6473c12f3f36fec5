"""Says in one sentence what a run violates, or what happens in it."""

import re
from itertools import groupby

from coxless_model.checker.results import Trace
from coxless_model.checker.system import State, System
from coxless_model.narration import properties
from coxless_model.narration.words import several
from coxless_model.registry.folds import faults
from coxless_model.registry.lookup import entry_of
from coxless_model.runs.itf import TraceFile

MOST_FAULTS = 3
"""The most faults that a title names."""
_WITHOUT_WORDS = re.compile(r"a scenario|[\w-]+-\d+x\d+(-\d+)+")
"""Matches the placeholder titles: that of a scenario, and a random run's file name."""
_SAME_SUBJECT, _ONE_SUBJECT = re.compile(r"\b(rank \d+) (\w+(?:,| and)) \1 "), r"\1 \2 "


def property_name(system: System, number: str, state: State | None = None) -> str:
    """The name of a property of the model; empty if it has none, or is a user's.

    If an invariant and a goal share the number, the invariant is meant only where `state` violates it.
    """
    invariants = [each for each in system.invariants if each.id == number]
    is_goal = any(each.id == number for each in system.goals)
    if is_goal and (state is None or all(each.check(state) is None for each in invariants)):
        return properties.GOALS.get(number, "")
    return properties.INVARIANTS.get(number, "") if invariants else ""


def violated(system: System, number: str, state: State) -> str:
    """Return a clause such as `The agreement property S1 is violated`."""
    name = property_name(system, number, state)
    return f"The {name} property {number} is violated" if name else f"{number} is violated"


def title(file: TraceFile, system: System, run: Trace) -> str:
    """Return the title to show for a trace. A custom title is kept, and a generated one is put into words."""
    model = entry_of(system)
    wrong = model.verdict(system, file.broken, file.wrong) if file.broken else ""
    if file.broken and file.title.startswith(file.broken):
        return f"{violated(system, file.broken, run.states[-1])}: {wrong}"
    if _WITHOUT_WORDS.fullmatch(file.title):
        return _capitalized(_course(system, run))
    if wrong and file.title.startswith("without the guard"):
        return f"Without the guard {several(model.missing(system))}, {wrong}"
    return _capitalized(file.title)


def _course(system: System, run: Trace) -> str:
    """Summarize a run, as in `rank 1 crashes in iteration 2; the job gets to iteration 3`."""
    model, struck = entry_of(system), list(faults(run))
    narration = model.narrate(run)
    parts = []
    for k, together in groupby(struck[:MOST_FAULTS], lambda each: model.progress(run.states[each[0] - 1])):
        clauses = dict.fromkeys(model.fault_clause(narration, number - 1, budget) for number, budget in together)
        parts.append(f"{_SAME_SUBJECT.sub(_ONE_SUBJECT, several(tuple(clauses)))} {model.when(k)}")
    if more := len(struck[MOST_FAULTS:]):
        parts.append("one more fault follows" if more == 1 else f"{more} more faults follow")
    if last := model.progress(run.states[-1]):
        parts.append(f"the job gets to {model.stage} {last}{'' if struck else ' without a fault'}")
    return "; ".join(parts) or "the job starts"


def _capitalized(words: str) -> str:
    return words[:1].upper() + words[1:]
