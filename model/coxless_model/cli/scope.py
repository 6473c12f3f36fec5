"""What a verdict of `coxless check` covers: the bounds of the search, and each property with its own verdict."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from coxless_model.checker.liveness import LivenessResult
from coxless_model.checker.results import Result, Verdict
from coxless_model.checker.search import DEADLOCK, goal_of
from coxless_model.checker.system import System
from coxless_model.cli.report import COLORS
from coxless_model.moves.moving import Moving
from coxless_model.narration.faults import counted
from coxless_model.narration.properties import GOALS, INVARIANTS
from coxless_model.registry.lookup import entry_of
from coxless_model.runs.configuration import configuration
from coxless_model.spec.environment import Hardened
from coxless_model.spec.process import Setting

NO_DEADLOCK = "The run never comes to a standstill before its end."


class Judged(NamedTuple):
    """A property, and what the search has shown of it."""

    id: str
    kind: str
    """safety or liveness. One id may stand for a property of each kind."""
    verdict: Verdict | None
    """None: it was not checked."""
    meaning: str


def judged(
    system: System,
    result: Result,
    safety: Sequence[str] | None,
    lively: LivenessResult | None,
    goals: Sequence[str] | None,
) -> tuple[Judged, ...]:
    """Every property of the system. `safety` and `goals`: the ids that the two searches were given; None for all."""
    violated = {each.property for each in result.counterexamples}
    # A search that finds a violation stops there, so it shows nothing of the other properties.
    rest = Verdict.HOLDS if result.verdict is Verdict.HOLDS else Verdict.UNDETERMINED
    missed = {goal_of(system, each).property for each in result.counterexamples if each.property == DEADLOCK}
    missed |= {lasso.goal for lasso in lively.lassos} if lively else set()

    def of_safety(name: str) -> Verdict | None:
        return Verdict.VIOLATED if name in violated else rest if safety is None or name in safety else None

    def of_goal(name: str) -> Verdict | None:
        if name in missed:
            return Verdict.VIOLATED
        if lively is None or (goals is not None and name not in goals):
            return None
        return Verdict.UNDETERMINED if lively.reason else Verdict.HOLDS

    return (
        *(Judged(each.id, "safety", of_safety(each.id), each.meaning) for each in system.invariants),
        *([Judged(DEADLOCK, "safety", of_safety(DEADLOCK), NO_DEADLOCK)] if system.goals else []),
        *(Judged(each.id, "liveness", of_goal(each.id), each.meaning) for each in system.goals),
    )


def bounds_of(system: System) -> dict[str, Any]:
    """The configuration, with the budgets that hold by default written out."""
    budgets = getattr(system.initial().shared, "budgets", None)
    if budgets is None:
        return configuration(system) | {"budgets": {}}
    given = {name: most for name, most in budgets._asdict().items() if most != budgets._field_defaults[name]}
    return configuration(system) | {"budgets": given}


def scope(system: System, properties: Sequence[Judged]) -> RenderableType:
    """The bounds, a line for each property that was checked, and the names of the others."""
    lines = Table.grid(padding=(0, 2))
    goals = {each.id for each in properties if each.kind == "liveness"}
    for each in properties:
        if each.verdict is not None:
            # The number of a goal is not said to hold for the part of it that an invariant checks.
            is_part = each.kind == "safety" and each.id in goals
            name = f"{'' if is_part else each.id:2} {_name(each)}".rstrip()
            sentence = each.meaning.partition(". ")[0].rstrip(".")
            lines.add_row(Text(f"  {name}"), Text(each.verdict, style=COLORS[each.verdict]), Text(sentence))
    return Group(*map(Text, bounds_in_words(system)), lines, *map(Text, _unchecked(properties)))


def bounds_in_words(system: System) -> Iterator[str]:
    bounds, model = bounds_of(system), entry_of(system)
    sizes = [counted(bounds[name], model.term(name)) for name in ("ranks", "iterations") if name in bounds]
    if bounds.get("min_ranks", 1) > 1:
        sizes.append(f"the job stops below {bounds['min_ranks']} ranks")
    if bounds.get("lag", (usual := Setting._field_defaults["lag"])) != usual:
        sizes.append(f"at most {counted(bounds['lag'], 'postponed_deletions')}")
    yield f"bounds: {', '.join(sizes)}"
    faults = ", ".join(counted(most, model.term(name)) for name, most in bounds["budgets"].items())
    faults += " besides restarts" if "in_all" in bounds["budgets"] else ""
    yield f"faults: at most {faults}; no other kind" if faults else f"faults: {model.unbounded_faults or 'none'}"
    if isinstance(system, Moving):
        yield "a run is not followed beyond the move clause, which G2 states"
    elif isinstance(system, Hardened) and system.budgets.store_losses and not system.beyond:
        yield "a run is not followed once the store has lost what no rank can restore (--beyond goes on)"


def _name(judged: Judged) -> str:
    return (GOALS if judged.kind == "liveness" else INVARIANTS).get(judged.id, "")


def _unchecked(properties: Sequence[Judged]) -> Iterator[str]:
    for kind, way in (("safety", "name them with --property"), ("liveness", "add --liveness, without --property")):
        if names := [
            f"{each.id} {_name(each)}".strip() for each in properties if (each.kind, each.verdict) == (kind, None)
        ]:
            yield f"{kind} not checked: {', '.join(names)} ({way})"
