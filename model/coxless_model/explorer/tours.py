"""Guided tours: runs of the model with a sentence or two for each step."""

from functools import cache
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.explorer.tours_of_coxless import TOURS as OF_COXLESS
from coxless_model.explorer.tours_of_naive import TOURS as OF_NAIVE
from coxless_model.explorer.written import Written
from coxless_model.narration.words import sentence
from coxless_model.pictures.remedies import remedy
from coxless_model.runs import itf
from coxless_model.runs.corpus import shortest
from coxless_model.runs.scripted_run import ScriptedRun
from coxless_model.spec.naive import FLAWS, Flaw


class Tour(NamedTuple):
    title: str
    about: str
    system: System
    run: Trace
    texts: dict[int, str]
    """For each state of the run what to say there. The tour begins at the first of them."""


class Entry(NamedTuple):
    """A tour in the list of all tours."""

    name: str
    title: str
    about: str
    group: str


LEARN = "Learn the protocol"
FAILURES = "More failures of the naive protocol"


@cache
def entries() -> tuple[Entry, ...]:
    """All tours, in the order in which to take them."""
    learn = (Entry(each.name, each.title, each.about, LEARN) for each in (*OF_NAIVE, *OF_COXLESS))
    flaws = (Entry(each.name, _title(each), each.story, FAILURES) for each in FLAWS)
    return (*learn, *flaws)


@cache
def tour(name: str) -> Tour:
    """The tour of this name. Raises KeyError if there is none."""
    for written in (*OF_NAIVE, *OF_COXLESS):
        if written.name == name:
            return _scripted(written)
    for flaw in FLAWS:
        if flaw.name == name:
            return _found(flaw)
    raise KeyError(f"there is no tour {name!r}")


def _scripted(written: Written) -> Tour:
    history = ScriptedRun(written.system)
    for step in written.before:
        _take(history, step)
    texts = {len(history.actions): written.opening}
    for stop in written.stops:
        _take(history, stop.step)
        texts[len(history.actions)] = stop.text
    return Tour(written.title, written.about, written.system, history.trace, texts)


def _take(history: ScriptedRun, step: str) -> None:
    rank, name, *note = step.split(maxsplit=2)
    history.do(int(rank), name, "".join(note))


def _found(flaw: Flaw) -> Tour:
    """A failure of the naive protocol. Each step has its usual sentence, and the last one says why coxless is safe."""
    file = shortest(flaw)
    run = itf.executed(file.system, file)
    texts = dict.fromkeys(range(1, len(run.actions)), "")
    wrong = sentence(file.wrong)
    end = f"{wrong[0].upper()}{wrong[1:]}. {remedy(file)}"
    return Tour(_title(flaw), flaw.story, file.system, run, {0: flaw.story, **texts, len(run.actions): end})


def _title(flaw: Flaw) -> str:
    return flaw.name.replace("_", " ").capitalize()
