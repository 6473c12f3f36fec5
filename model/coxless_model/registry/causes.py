"""Why the run of a mutant fails: the guard that it lacks, and the step at which it leaves the sound model."""

from collections.abc import Iterator
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, System, enabled, successors
from coxless_model.narration.step import Narration
from coxless_model.registry.lookup import entry_of


class Cause(NamedTuple):
    """Where a run goes wrong. The property often breaks only later."""

    step: int
    """The number of that step, or of the one after which a step is missing."""
    what: str
    instead: str = ""
    """What the sound model does there."""


def missing_guards(system: System) -> str:
    """Sentences that name what a mutant lacks; empty for any other system."""
    model = entry_of(system)
    return " ".join(
        f"This mutant lacks the guard {guard}, which coxless has. The mutation: {model.guards()[guard]}."
        for guard in model.missing(system)
    )


def first_difference(system: System, run: Trace) -> int | None:
    """The number of the first step that the sound model cannot take so. None if it takes them all."""
    sound = entry_of(system).sound(system)
    if sound is system or not run.actions:
        return None
    if sound.initial() != run.states[0]:
        return 1
    steps = enumerate(run.steps, start=1)
    return next((at for at, step in steps if step[1:] not in successors(sound, step[0])), None)


def omitted(system: System, state: State) -> list[tuple[Action, State]]:
    """The steps that the sound model promises in this state, and that the mutant cannot take."""
    sound, offered = entry_of(system).sound(system), enabled(system, state)
    return [each for each in successors(sound, state) if each[0] not in offered and sound.fair(each[0]) is not None]


def cause(system: System, run: Trace) -> Cause | None:
    """Where the run leaves the sound model. None if it never does."""
    model = entry_of(system)
    if (sound := model.sound(system)) is system:
        return None

    def told(steps: int, action: Action, after: State) -> Narration:
        return model.narrate(Trace((*run.states[: steps + 1], after), (*run.actions[:steps], action)))

    if (at := first_difference(system, run)) is None:
        for at in range(len(run.actions), 0, -1):
            for step in omitted(system, run.states[at]):
                return Cause(
                    at,
                    f"After step {at} a step is missing.",
                    f"In the sound model: {told(at, *step).line(-1)}.",
                )
        return None
    before, action, after = run.steps[at - 1]
    own = [each for each in successors(sound, before) if each[0].rank == action.rank]
    same = [each for each in own if each[0] == action]
    others = [each for each in (*omitted(system, before), *own) if each in own and sound.fair(each[0]) is not None]
    others.sort(key=lambda each: each[0].name != action.name)
    instead = "The guard forbids it here."
    for step in (same or others)[:1]:
        instead = _contrast(told(at - 1, action, after), told(at - 1, *step))
    return Cause(at, f"Step {at} is the first that the sound model would not take.", instead)


def _contrast(taken: Narration, sound: Narration) -> str:
    """How the last step of the sound model differs from the one that was taken."""
    ours, theirs = taken.steps[-1], sound.steps[-1]
    if ours.words == theirs.words:
        for lane, held, right in zip(sound.lanes, ours.holds, theirs.holds, strict=False):
            if held != right:
                return f"With the guard, {lane} would now have: {'; '.join(right)}."
        if ours.news == theirs.news:
            return "With the guard the step looks the same, but has another effect on later ones."
        if not theirs.news:
            return f"With the guard it would not have this result: {'; '.join(ours.news)}."
    return f"With the guard: {sound.line(-1)}."


def explanation(system: System, run: Trace) -> Iterator[str]:
    """The lines that say why the run of a mutant or a variant fails."""
    if lacks := missing_guards(system):
        yield lacks
    if found := cause(system, run):
        yield f"{found.what} {found.instead}"
