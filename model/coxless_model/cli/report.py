"""What a checker found, for people and for programs: a counterexample step by step, and the verdict."""

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.markup import escape
from rich.table import Column, Table
from rich.text import Text

from coxless_model.checker.liveness import Lasso, LivenessResult
from coxless_model.checker.results import Counterexample, Result, Trace, Verdict
from coxless_model.checker.system import State, System
from coxless_model.narration.faults import situation
from coxless_model.narration.properties import GOALS, INVARIANTS
from coxless_model.registry.causes import explanation
from coxless_model.registry.entry import Entry
from coxless_model.registry.listing import listing
from coxless_model.registry.lookup import entry_of
from coxless_model.registry.titles import property_name, violated
from coxless_model.runs import claims
from coxless_model.runs.itf import TraceFile, encode_action, encode_state
from coxless_model.runs.mutant_runs import AnyMutant, MutantResult, unrolled
from coxless_model.spec.mutants import Mutant
from coxless_model.spec.process import Process
from coxless_model.spec.store import TEXTS, epoch_text, key_text, member_text
from coxless_model.spec.values import Epoch, Listed, Member, Record, Signature

COLORS = {Verdict.HOLDS: "green", Verdict.VIOLATED: "red", Verdict.UNDETERMINED: "yellow"}

# --- Values, as the proof prints them ---------------------------------------------------------------------------------


def text(value: Any) -> str:
    """A value as one would write it on a board."""
    match value:
        case None:
            return "nothing"
        case Member():
            return member_text(value)
        case Epoch():
            return epoch_text(value)
        case Listed():
            return member_text(value.member) + ("" if value.holds else "*")
        case Signature():
            return f"{member_text(value.member)}.{value.flag}"
        case Record():
            winner = "" if value.winner is None else f", won by {member_text(value.winner)}"
            raised = ", attention" if value.attention else ""
            committed = ", committed" if value.committed else ""
            return f"<{value.iteration}, epoch {epoch_text(value.epoch)}{committed}{raised}{winner}>"
        case Process():
            return f"{'a new process' if value.me is None else member_text(value.me)} at {value.at}"
        case tuple() if value and value[0] in TEXTS and not hasattr(value, "_fields"):
            return key_text(value)
        case tuple() if hasattr(value, "_fields"):
            return " ".join(f"{field} {text(part)}" for field, part in zip(value._fields, value, strict=True))
        case tuple():
            return f"[{', '.join(map(text, value))}]"
        case frozenset():
            return f"{{{', '.join(sorted(map(text, value)))}}}"
        case _:
            return str(value)


# --- For people -------------------------------------------------------------------------------------------------------


def steps(system: System, trace: Trace, loop: int | None = None) -> RenderableType:
    """The steps of a run that fails, in the words of its model. Those after `loop` repeat for ever."""
    return Group(*map(Text, listing(system, trace, loop=loop)))


def counterexample(system: System, found: Counterexample) -> RenderableType:
    return _failure(system, found.property, f" after {len(found.trace.actions)} steps", found.wrong, found.trace, None)


def lasso(system: System, found: Lasso) -> RenderableType:
    return _failure(system, found.goal, "", found.wrong, *unrolled(found))


def _failure(system: System, name: str, when: str, wrong: str, run: Trace, loop: int | None) -> RenderableType:
    last = run.states[-1]
    head = Text.assemble((violated(system, name, last), "bold red"), f"{when}: {entry_of(system).sentence(wrong)}")
    meaning = claims.meaning(system, name, last)
    says = [Text(f"{name}: {_flowed(meaning)}", style="dim")] if meaning else []
    return Group(head, *says, steps(system, run, loop=loop), *map(Text, explanation(system, run)))


def summary(result: Result, of: str = "") -> RenderableType:
    """The verdict, the size of the search, and what it did not come to. `of` says what the verdict covers."""
    color = COLORS[result.verdict]
    head = Text.assemble(
        (f"{result.system}{of}: {result.verdict}", f"bold {color}"), f" ({result.reason})" if result.reason else ""
    )
    size = (
        f"{result.states} states, {result.transitions} transitions, depth {result.depth}, {result.seconds:.1f} s, "
        f"{result.rate:.0f} states/s, {result.bytes_per_state:.0f} bytes/state"
    )
    parts: list[RenderableType] = [head, size]
    missed = [situation(name) for name, reached in result.reached.items() if not reached]
    if missed and result.verdict is not Verdict.VIOLATED:  # a violation ends the search early
        parts.append(Text(f"never reached: {', '.join(missed)}", style="red"))
    if result.never_taken and result.verdict is Verdict.HOLDS:
        parts.append(Text(f"warning: never taken within these bounds: {', '.join(result.never_taken)}", style="yellow"))
    return Group(*parts)


def actions_taken(result: Result) -> Table:
    taken = Table("action", "taken", show_edge=False, pad_edge=False)
    for name, number in sorted(result.taken.items(), key=lambda entry: (-entry[1], entry[0])):
        taken.add_row(name, str(number))
    return taken


def liveness_summary(result: LivenessResult) -> RenderableType:
    color = COLORS[result.verdict]
    head = Text.assemble((f"{result.system}, every fair run: {result.verdict}", f"bold {color}"))
    tail = f" ({result.reason})" if result.reason else ""
    return Group(
        head + Text(tail),
        f"{result.states} states, {result.seconds:.1f} s",
    )


def mutant_table(results: Sequence[MutantResult], equivalent: Sequence[Mutant]) -> RenderableType:
    """Each mutant with the property that killed it, and the score."""
    lines = Table(
        Column("without the guard", no_wrap=True),
        "the mutant",
        "killed by",
        "steps",
        "states",
        "how it shows",
        show_edge=False,
        pad_edge=False,
    )
    for each in results:
        last = each.trace.states[-1] if each.trace else None
        fate = _numbered(each.mutant.system, each.killed_by, last) or (
            "equivalent" if each.mutant in equivalent else "undetermined" if each.wrong else "SURVIVES"
        )
        length = str(each.length) if each.killed_by else ""
        lines.add_row(
            each.mutant.guard,
            escape(each.mutant.removed),
            fate,
            length,
            str(each.states),
            escape(entry_of(each.mutant.system).sentence(each.wrong)),
        )
    counted = [each for each in results if each.mutant not in equivalent]
    killed = sum(each.verdict is Verdict.VIOLATED for each in counted)
    score = f"{killed} of {len(counted)} mutants killed ({100 * killed / max(len(counted), 1):.0f} %)"
    argued = len(results) - len(counted)
    return Group(lines, score + (f"; {argued} argued equivalent" if argued else ""))


def _numbered(system: System, number: str, state: State | None) -> str:
    return f"{number} {property_name(system, number, state)}".strip()


def mutant_list(model: Entry, guards: Sequence[str]) -> Table:
    names = Column("without the guard", no_wrap=True)
    lines = Table(names, "the mutant", "what a training job suffers", show_edge=False, pad_edge=False)
    does, mutants = model.guards(), model.mutants()
    for guard in guards:
        suffers = (each.suffers or _lost_guarantee(each)) if (each := mutants.get(guard)) else ""
        lines.add_row(*map(Text, (model.mutant_name(guard), does[guard], suffers)))
    return lines


def _lost_guarantee(mutant: AnyMutant) -> str:
    meaning = claims.meaning(mutant.system, mutant.killed_by, mutant.system.initial()) or ""
    return f'It loses {mutant.killed_by}: "{meaning.partition(". ")[0].rstrip(".")}."'


def trace_list(traces: Mapping[str, TraceFile]) -> Table:
    lines = Table(show_edge=False, pad_edge=False)
    lines.add_column("name", no_wrap=True)
    for heading in ("violates", "how"):
        lines.add_column(heading)
    for name, trace in traces.items():
        system = trace.system
        # A run that violates a goal ends in a loop or a standstill. No run of the corpus is executed for this list.
        is_goal = trace.loop is not None or trace.wrong.startswith("nothing ")
        violates = f"{trace.broken} {(GOALS if is_goal else INVARIANTS)[trace.broken]}"
        lines.add_row(name, violates, escape(entry_of(system).sentence(trace.wrong)))
    return lines


def _flowed(prose: str) -> str:
    return " ".join(prose.split())


def to_console(rendered: RenderableType, console: Console | None = None) -> None:
    """Print; a pipe gets lines wide enough not to be folded."""
    console = console or Console()
    if not console.is_terminal:
        console = Console(file=console.file, width=220)
    console.print(rendered)


# --- For programs -----------------------------------------------------------------------------------------------------


def trace_json(trace: Trace) -> list[dict[str, Any]]:
    first = {"state": encode_state(trace.states[0])}
    return [
        first,
        *({"action": encode_action(action), "state": encode_state(after)} for _, action, after in trace.steps),
    ]


def result_json(result: Result) -> dict[str, Any]:
    return {
        "system": result.system,
        "verdict": str(result.verdict),
        "reason": result.reason,
        "states": result.states,
        "transitions": result.transitions,
        "depth": result.depth,
        "seconds": round(result.seconds, 3),
        "states_per_second": round(result.rate),
        "bytes_per_state": round(result.bytes_per_state),
        "taken": dict(result.taken),
        "reached": dict(result.reached),
        "never_taken": list(result.never_taken),
        "stuck": result.stuck,
        "counterexamples": [
            {
                "property": found.property,
                "wrong": found.wrong,
                "length": len(found.trace.actions),
                "trace": trace_json(found.trace),
            }
            for found in result.counterexamples
        ],
    }


def liveness_json(result: LivenessResult) -> dict[str, Any]:
    return {
        "system": result.system,
        "verdict": str(result.verdict),
        "reason": result.reason,
        "states": result.states,
        "components": result.components,
        "seconds": round(result.seconds, 3),
        "lassos": [
            {"goal": each.goal, "wrong": each.wrong, "prefix": trace_json(each.prefix), "cycle": trace_json(each.cycle)}
            for each in result.lassos
        ],
    }


def mutant_json(found: MutantResult) -> dict[str, Any]:
    return {
        "guard": found.mutant.guard,
        "removed": found.mutant.removed,
        "verdict": str(found.verdict),
        "killed_by": found.killed_by,
        "wrong": found.wrong,
        "length": found.length,
        "states": found.states,
        "seconds": round(found.seconds, 3),
    }
