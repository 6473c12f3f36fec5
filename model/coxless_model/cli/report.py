"""What a checker found, for people and for programs: a counterexample as a table that can be followed step by step."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.markup import escape
from rich.table import Column, Table
from rich.text import Text

from coxless_model.checker.liveness import Lasso, LivenessResult
from coxless_model.checker.results import Counterexample, Result, Trace, Verdict
from coxless_model.checker.system import ENVIRONMENT, Action, State, System
from coxless_model.registry.causes import explanation
from coxless_model.registry.entry import Entry
from coxless_model.registry.lookup import entry_of
from coxless_model.runs import claims
from coxless_model.runs.itf import TraceFile, encode_action, encode_state
from coxless_model.runs.mutant_runs import AnyMutant, MutantResult, unrolled
from coxless_model.spec.mutants import Mutant
from coxless_model.spec.process import Process
from coxless_model.spec.store import TEXTS, Store, epoch_text, key_text, member_text
from coxless_model.spec.values import Epoch, Listed, Member, Record, Signature

UNSEEN = ("ghost", "truths", "pulse", "budgets", "faults")
"""Parts of the shared state that are bookkeeping of the model; nobody in the story can see them."""
LONGEST = 90
COLORS = {Verdict.HOLDS: "green", Verdict.VIOLATED: "red", Verdict.UNDETERMINED: "yellow"}

# --- Values and differences, in words ---------------------------------------------------------------------------------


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


def call(action: Action) -> str:
    """The store operation of an action."""
    if action.op is None:
        return ""
    return f"{action.op[0]}({', '.join(map(text, action.op[1:]))})"


def changes(before: State, after: State) -> Iterator[str]:
    """What a step changed, without the model's own bookkeeping."""
    yield from _changes("", before.shared, after.shared)
    for rank, (was, now) in enumerate(zip(before.ranks, after.ranks, strict=True)):
        yield from _changes(f"rank {rank}", was, now)


def _changes(where: str, was: Any, now: Any) -> Iterator[str]:
    if was == now:
        return
    if isinstance(was, Store) and isinstance(now, Store):
        old, new = dict(was.entries), dict(now.entries)
        for key in sorted({*old, *new}, key=key_text):
            if old.get(key) != new.get(key):
                before, after = (text(each[key]) if key in each else "∅" for each in (old, new))
                yield f"{key_text(key)}: {before} → {after}"
    elif type(was) is type(now) and hasattr(was, "_fields") and not isinstance(was, Record | Member | Epoch):
        for field in was._fields:
            if field not in UNSEEN:
                yield from _changes(f"{where} {field}".strip(), getattr(was, field), getattr(now, field))
    elif (
        isinstance(was, tuple)
        and isinstance(now, tuple)
        and len(was) == len(now)
        and any(hasattr(part, "_fields") for part in was)
    ):
        for old, new in zip(was, now, strict=True):
            yield from _changes(where.removesuffix(" processes"), old, new)
    else:
        yield f"{where}: {_short(was)} → {_short(now)}"


def _short(value: Any) -> str:
    written = text(value)
    return written if len(written) <= LONGEST else written[: LONGEST - 1] + "…"


# --- For people -------------------------------------------------------------------------------------------------------


def steps(system: System, trace: Trace, first: int = 1) -> RenderableType:
    """The steps of a run: store operations as a table, and any others in the words of their model."""
    model = entry_of(system)
    if model.has_store:
        return _operations(trace, first)
    narration = model.narrate(trace)
    return Group(*(Text(f"{first + each:4}  {narration.line(each)}") for each in range(len(trace.actions))))


def _operations(trace: Trace, first: int) -> Table:
    """One line for each step: who, which store operation, what came back, what changed."""
    lines = Table(show_edge=False, pad_edge=False)
    for heading in ("step", "rank", "action", "store operation", "result", "what changed"):
        lines.add_column(heading, overflow="fold", justify="right" if heading in ("step", "rank") else "left")
    for number, (before, action, after) in enumerate(trace.steps, start=first):
        who = "env" if action.rank == ENVIRONMENT else str(action.rank)
        name = action.name + (f" [{action.note}]" if action.note else "")
        result = "" if action.result is None else _short(action.result)
        cells = (str(number), who, name, call(action), result, "\n".join(changes(before, after)))
        lines.add_row(*map(escape, cells))
    return lines


def counterexample(system: System, found: Counterexample) -> RenderableType:
    wrong = f" after {len(found.trace.actions)} steps: {_wrong(system, found.wrong)}"
    meaning = claims.meaning(system, found.property, found.trace.states[-1])
    why = map(Text, explanation(system, found.trace))
    return Group(*_violated(found.property, wrong, meaning), steps(system, found.trace), *why)


def lasso(system: System, found: Lasso) -> RenderableType:
    meaning = claims.meaning(system, found.goal, found.prefix.states[-1])
    parts = [*_violated(found.goal, f": {found.wrong}", meaning), steps(system, found.prefix)]
    if found.cycle.actions:
        parts += ["and from here round and round:", steps(system, found.cycle, len(found.prefix.actions) + 1)]
    return Group(*parts, *map(Text, explanation(system, unrolled(found)[0])))


def _wrong(system: System, wrong: str) -> str:
    """A table of store operations names members in full, as the model's sentences do."""
    model = entry_of(system)
    return wrong if model.has_store else model.sentence(wrong)


def _violated(name: str, wrong: str, meaning: str | None) -> Iterator[RenderableType]:
    yield Text.assemble((f"{name} is violated", "bold red"), wrong)
    if meaning:
        yield Text(_flowed(meaning), style="dim")


def summary(result: Result) -> RenderableType:
    """The verdict, the size of the search, and what it did not come to."""
    color = COLORS[result.verdict]
    head = Text.assemble(
        (f"{result.system}: {result.verdict}", f"bold {color}"), f" ({result.reason})" if result.reason else ""
    )
    size = (
        f"{result.states} states, {result.transitions} transitions, depth {result.depth}, {result.seconds:.1f} s, "
        f"{result.rate:.0f} states/s, {result.bytes_per_state:.0f} bytes/state"
    )
    parts: list[RenderableType] = [head, size]
    missed = [name for name, reached in result.reached.items() if not reached]
    if missed:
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
        f"{result.states} states, {result.components} components without a goal, {result.seconds:.1f} s",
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
        fate = each.killed_by or (
            "equivalent" if each.mutant in equivalent else "undetermined" if each.wrong else "SURVIVES"
        )
        length = str(each.length) if each.killed_by else ""
        lines.add_row(
            each.mutant.guard,
            escape(each.mutant.removed),
            fate,
            length,
            str(each.states),
            escape(_wrong(each.mutant.system, each.wrong)),
        )
    counted = [each for each in results if each.mutant not in equivalent]
    killed = sum(each.verdict is Verdict.VIOLATED for each in counted)
    score = f"{killed} of {len(counted)} mutants killed ({100 * killed / max(len(counted), 1):.0f} %)"
    argued = len(results) - len(counted)
    return Group(lines, score + (f"; {argued} argued equivalent" if argued else ""))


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
        lines.add_row(name, trace.broken, escape(trace.wrong))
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
