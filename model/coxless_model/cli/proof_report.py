"""What the solvers say of the proof, for people. A counterexample is told in the words of the protocol."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from coxless_model.cli.report import text
from coxless_model.pictures.scene import Broken, Scene, Step
from coxless_model.proof.concrete import Concrete
from coxless_model.proof.effects import alive, has_record
from coxless_model.proof.obligation import Obligation
from coxless_model.proof.scope import OUTSIDE, TIED
from coxless_model.proof.solving.counterexample import Counterexample
from coxless_model.proof.solving.solved import Solved
from coxless_model.proof.solving.solvers import SOLVERS, ProofStatus
from coxless_model.proof.state import PROCESS, Record, State
from coxless_model.proof.ties.chains import CLOSING
from coxless_model.proof.ties.refinement import ACTION
from coxless_model.spec import values
from coxless_model.spec.values import Listed, Member, Signature

COLORS = {ProofStatus.PROVED: "green", ProofStatus.REFUTED: "red", ProofStatus.UNKNOWN: "yellow"}
IN_TRUTH = ("went", "had", "waited", "floor")
"""What no process sees of itself."""
FLAGS = ("o", "f", "j")
TOLD = {"at", "mode", *Record._fields, *(f"next_{name}" for name in Record._fields)}
"""What has a line of its own."""


# --- The answers ------------------------------------------------------------------------------------------------------


def verdict_of(whole: Sequence[Solved]) -> ProofStatus:
    """Proved if every obligation is."""
    verdicts = {each.verdict for each in whole}
    return next(
        (worse for worse in (ProofStatus.REFUTED, ProofStatus.UNKNOWN) if worse in verdicts), ProofStatus.PROVED
    )


def summary(whole: Sequence[Solved], mutant: str | None) -> RenderableType:
    verdict = verdict_of(whole)
    refuted, unknown = (
        sum(each.verdict is one for each in whole) for one in (ProofStatus.REFUTED, ProofStatus.UNKNOWN)
    )
    said = {
        ProofStatus.PROVED: "proved for any number of ranks and iterations",
        ProofStatus.REFUTED: f"not proved: {refuted} of {len(whole)} obligations do not hold",
        ProofStatus.UNKNOWN: f"undetermined: {unknown} of {len(whole)} obligations are not proved",
    }[verdict]
    answers = [answer for each in whole for answer in each.answers.values()]
    solvers = " and ".join(f"{name} {SOLVERS[name].version}" for name in whole[0].answers)
    seconds = sum(answer.seconds for answer in answers)
    size = f"{len(whole)} obligations, each put to {solvers}: {seconds:.1f} s of processor time"
    tied = [TIED] if mutant is None and verdict is ProofStatus.PROVED else []
    scope = f"Not proved, but searched within bounds: {'; '.join(OUTSIDE)}."
    return Group(Text(f"{mutant or 'hardened'}: {said}", style=f"bold {COLORS[verdict]}"), size, *tied, scope)


def refusal(error: Exception) -> RenderableType:
    """A step function does what symbols refuse."""
    return Group(
        Text(str(error)),
        "",
        Text("hardened: not proved: the model may depend on a size", style=f"bold {COLORS[ProofStatus.REFUTED]}"),
        "A step has to treat all members of a list alike. coxless_model/proof/__init__.py lists what it may use.",
    )


def opened(whole: Sequence[Solved]) -> RenderableType:
    """What is not proved, by the steps."""
    lines = Table("step", "does not hold after it", "undetermined", show_edge=False, pad_edge=False)
    for action in dict.fromkeys(each.obligation.action for each in whole):
        those = [each for each in whole if each.obligation.action == action]
        refuted, unknown = (
            ", ".join(each.obligation.conjunct for each in those if each.verdict is verdict)
            for verdict in (ProofStatus.REFUTED, ProofStatus.UNKNOWN)
        )
        if refuted or unknown:
            lines.add_row(action, refuted, unknown)
    return Group(lines, "")


def disagreement(disputed: Sequence[Solved]) -> RenderableType:
    """One solver has proved what another one has refuted."""
    names = tuple(disputed[0].answers)
    lines = Table("step", "what is to hold", *names, show_edge=False, pad_edge=False)
    for each in disputed:
        said = (str(each.answers[name].verdict) for name in names)
        lines.add_row(each.obligation.action, each.obligation.conjunct, *said)
    versions = " or ".join(f"{name} {SOLVERS[name].version}" for name in names)
    return Group(
        Text("THE SOLVERS DISAGREE. One of them is wrong, so this proof is worth nothing.", style="bold red"),
        lines,
        f"Try another version than {versions}, or another solver: `coxless prove --smt2 DIR` writes the obligations.",
        "",
    )


# --- A counterexample -------------------------------------------------------------------------------------------------


def told(found: Counterexample, obligation: Obligation, reason: str) -> RenderableType:
    """The state, and what the step changes in it.

    Args:
        found: A counterexample to the obligation.
        obligation: What does not hold.
        reason: Why it should hold.
    """
    words = _Words(found.before)
    before = dict(words.facts(found.before))
    parts: list[RenderableType] = [Text(f"{obligation.action} breaks {obligation.conjunct!r}", style="bold")]
    parts += [reason] if reason else []
    closing = obligation.action in (ACTION + step for step in CLOSING)  # most of these go without the invariant
    parts += [_table("a state before it" if closing else "a state that the invariant allows", before.items()), ""]
    if found.actor is not None:
        parts.append(f"{text(found.actor)} takes the step {obligation.action}.")
    if found.after is not None:
        parts.append(_table("what changes", _changes(found)))
    return Group(*parts, "")


def _changes(found: Counterexample) -> Iterator[tuple[str, str]]:
    words = _Words(found.before)
    before, after = (dict(words.facts(each)) for each in (found.before, found.after or found.before))
    for name in dict.fromkeys((*before, *after)):
        if before.get(name) != after.get(name):
            yield name, f"{before.get(name, 'nothing')} → {after.get(name, 'nothing')}"


def drawn(found: Counterexample, obligation: Obligation, reason: str) -> Scene:
    """What `told` says, as a picture: what each process and the store begin with, the step, and what it changes."""
    state = found.before
    processes = [text(each) for each in state.universe.members if alive(state, each) or each == found.actor]
    lanes = (*(processes[:1] or ["nobody"]), "store", *processes[1:])

    def on(lane: str, facts: Iterable[tuple[str, str]]) -> tuple[str, ...]:
        return tuple(
            f"{name.removeprefix(f'{lane} ')}: {fact}"
            for name, fact in facts
            if next((each for each in processes if name.startswith(f"{each} ")), "store") == lane
            and (lane == "store" or name.endswith(("is at", "goes by", "proposes", "learns")))
        )

    before, changes = list(_Words(state).facts(state)), list(_changes(found))
    steps = [Step(place, "begins so", news=on(lane, before)) for place, lane in enumerate(lanes)]
    if found.actor is not None:
        actor, written = text(found.actor), on("store", changes)
        steps.append(Step(lanes.index(actor), obligation.action, sent=bool(written), news=on(actor, changes)))
        steps += [Step(1, "changes", news=written)] if written else []
    broken = Broken(len(steps), obligation.conjunct, "it does not hold here", reason)
    story = "The invariant allows this state. Perhaps no run reaches it. The command prints the rest of it."
    return Scene("A counterexample to induction", story, "", lanes, 1, tuple(steps), broken, None)


def _table(title: str, lines: Iterable[tuple[str, str]]) -> Table:
    table = Table(title, "", show_edge=False, pad_edge=False)
    for name, value in lines:
        table.add_row(Text(name), Text(value))
    return table


class _Words:
    """Records and lists of an example, as the model would write them."""

    def __init__(self, state: Concrete) -> None:
        self.fixed = state
        self.members, self.numbers = state.universe.members, state.universe.numbers

    def epoch(self, element: Any) -> values.Epoch:
        listed = (each for each in self.members if self.fixed.listed(element, each))
        those = (Listed(each, self.fixed.listed_holder(element, each)) for each in listed)
        return values.Epoch(self.fixed.since(element), tuple(those))

    def record(self, record: Record) -> str:
        winner = None if record.winner == self.fixed.nobody() else record.winner
        epoch = self.epoch(record.epoch)
        return text(values.Record(0, record.k, epoch, record.committed, record.attention, winner))

    def facts(self, s: State) -> Iterator[tuple[str, str]]:
        """What is so in the state: a name for each fact, and the fact. What is empty is left out."""
        signatures = [Signature(member, flag) for member in self.members for flag in FLAGS]
        yield "register", self.record(s.register())
        for k in range(1, s.register_k()):
            decided = Record(k, s.decided_epoch(k), s.decided_committed(k), False, s.decided_winner(k))
            yield f"the decision of {k}", self.record(decided)
        for k in self.numbers:
            if signed := [each for each in signatures if s.arrived(k, *each)]:
                yield f"signed at {k}", _set(signed)
            if counted := [member for member in self.members if s.counted(k, member)]:
                yield f"counted at {k}", _set(counted)
        if came := [each for each in signatures if s.arrivals(*each)]:
            yield "came to the open barrier, in truth", _set(came)
        for member in self.members:
            if alive(s, member):
                for name, fact in self._process(s, member):
                    yield f"{text(member)} {name}", fact

    def _process(self, s: State, m: Any) -> Iterator[tuple[str, str]]:
        yield "is at", s.at(m) + (f" ({s.mode(m)})" if s.mode(m) else "")
        if not has_record(s, m):
            return
        yield "goes by", self.record(s.record(m))
        if s.at(m) in ("read_members", "propose_new_epoch") and s.next(m).k > s.k(m):
            yield "proposes" if s.at(m) == "propose_new_epoch" else "learns", self.record(s.next(m))
        fields = {name: s.functions[name](m) for name in PROCESS if name not in TOLD}
        yield "says of itself", _fields({name: value for name, value in fields.items() if name not in IN_TRUTH})
        yield "in truth", _fields({name: fields[name] for name in IN_TRUTH})
        if read := [Signature(n, flag) for n in self.members for flag in FLAGS if s.signatures(m, n, flag)]:
            yield "has read", _set(read)
        if unheard := [n for n in self.members if s.unheard(m, n)]:
            yield "has yet to look for", _set(unheard)
        if silent := [n for n in self.members if s.silent(m, n)]:
            yield "found silent", _set(silent)
        if due := [k for k in self.numbers if s.due(m, k)]:
            yield "may delete the keys of", text(tuple(due))


def _set(those: Iterable[Member | Signature]) -> str:
    return text(frozenset(those))


def _fields(known: dict[str, Any]) -> str:
    """`member, flag: o`: what is true, and the values of the rest."""
    words = (
        name if value is True else f"{name}: {text(value)}" for name, value in known.items() if value not in ("", False)
    )
    return ", ".join(words) or "nothing"
