"""Compares the library's recovery planner with the model's, on inputs from the model of several machines."""

from collections.abc import Callable, Iterable, Iterator

from coxless.launcher.records import Machine
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.launcher.lifecycle import planning
from coxless.savepoints.records import (
    Absence,
    Candidate,
    Copy,
    Ending,
    Failure,
    Outcome,
    Part,
    Past,
    Pause,
    Plan,
    Report,
)
from coxless_model.checker.results import Trace
from coxless_model.narration.values import contrast
from coxless_model.savepoints.mirrors import state as model
from coxless_model.savepoints.mirrors.planning import PATIENT, TRIAL, Question, plan, question
from coxless_model.savepoints.mirrors.system import Mirrors

_RANKS = 2
"""Ranks per machine. More than one, so that a mix-up of machine and rank counts shows."""
_STARTS = 1 << 32
_TIMEOUT = 60.0
_ERROR = "an error that has come before"


def plan_differences(run: Trace, system: Mirrors) -> Iterator[str]:
    """Yield a message for each step of `run` in which the library's recovery plan differs from the model's."""
    for number, (before, action, _) in enumerate(run.steps, start=1):
        if action.name == "plan" and (wrong := difference(question(before.shared, str(action.result)), system)):
            yield f"step {number}, {wrong}"


def difference(asked: Question, system: Mirrors) -> str:
    """Let library and model each plan the recovery from a fault, and describe how the plans differ; empty if equal.

    `asked` is the planners' input: what each machine reports that it holds, and which checkpoint is on disk.
    """
    real, expected = in_model_terms(_library_plan(asked, system.ranks)), plan(asked, system.missing)
    real = real if asked.uploads else real._replace(uploads=())
    return "" if real == expected else contrast("the plan", real, expected)


def _library_plan(asked: Question, machines: int) -> Plan:
    limits = planning.Limits(_RANKS * machines, _RANKS, _TIMEOUT, _TIMEOUT, _TIMEOUT)
    reports = [
        Report(
            Machine(str(who), _RANKS * who, _RANKS),
            Past("job", 1, len(asked.reports), limits.full, errors=(_ERROR,)),
            tuple(Copy(_saved(saved), _parts(parts), committed) for saved, parts, committed in copies),
            ran=asked.mode == TRIAL,
            leaving=leaving,
            waited=0.0 if asked.mode == PATIENT else _TIMEOUT,
            failure=None if rank else Failure(str(who), rank, _ERROR, _ERROR),
            ending=Ending(Outcome(ending)) if ending else None,
            candidate=candidate and Candidate(_saved(candidate[0]), _parts(candidate[1])[0], ""),
            uploaded=uploaded and _saved(uploaded),
            broken="a rank has survived SIGKILL" * broken,
            absence=Absence.LEFT_BEHIND if was_away else Absence.NONE,
            pause=Pause(0, 0.0, 0.0) if has_trained else None,
        )
        for rank, (who, copies, leaving, candidate, uploaded, ending, broken, was_away, has_trained) in enumerate(
            asked.reports
        )
    ]
    incomplete = tuple((_saved(each.saved), part) for each in asked.incomplete for part in _parts(each.parts))
    fallback = planning.Fallback(progress=1 if asked.progress else None, incomplete=incomplete)
    if stored := asked.checkpoint:
        fallback = fallback._replace(saved=_saved(stored), name="checkpoint", parts=_parts(range(stored.ranks)))
    made = planning.plan(reports, limits) or planning.plan(reports, limits, fallback)
    assert made is not None
    return made


def _saved(saved: model.Saved) -> Saved:
    return Saved(saved.tick * _STARTS + saved.start, saved.tick, saved.tick, _RANKS * saved.ranks)


def _parts(parts: Iterable[int]) -> tuple[Part, ...]:
    return tuple(Part(_RANKS * each, _RANKS * (each + 1)) for each in parts)


def _model_saved(real: Saved) -> model.Saved:
    return model.Saved(real.tick, real.number % _STARTS, real.ranks // _RANKS)


def in_model_terms(real: Plan, saved: Callable[[Saved], model.Saved] = _model_saved) -> model.Plan:
    """Convert the library's plan for recovering from a fault to the model's form, so that the two can be compared.

    All machines must have the same number of ranks. The function `saved` converts the id of the plan's savepoint.
    """
    size = real.machines[0].ranks
    numbers = {each.member: each.first_rank // size for each in real.machines}

    def named(places: Iterable[int]) -> tuple[int, ...]:
        return tuple(numbers[real.machines[each].member] for each in places)

    writers = {part.first // size: named([place])[0] for part, place in real.uploads}
    parts = range(real.saved.ranks // size if real.saved and writers else 0)
    return model.Plan(
        str(real.ending.outcome if real.ending else real.action),
        named(range(len(real.machines))),
        real.saved and saved(real.saved),
        tuple(model.Placed(each.part.first // size, named(each.sources), named(each.keepers)) for each in real.parts),
        tuple(sorted(numbers[member] for member, _ in real.departures)),
        tuple(writers.get(part, model.NOBODY) for part in parts),
    )
