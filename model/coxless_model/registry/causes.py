"""Why the run of a mutant fails: the guard that it lacks, and the step at which it leaves the sound model."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, System, enabled, successors
from coxless_model.narration import words
from coxless_model.narration.step import Narration
from coxless_model.registry.lookup import entry_of
from coxless_model.spec.store import REPLYLESS

_UNSEEN = "With the guard the step looks the same, but has another effect on later ones."


class Cause(NamedTuple):
    """Where a run goes wrong. The property often breaks only later."""

    step: int
    """The number of that step, or of the one after which a step is missing."""
    what: str
    instead: str = ""
    """What the sound model does there."""


class Varied(NamedTuple):
    """What a user's variant has made of one step."""

    usual: tuple[Any, ...]
    """The store operation without the variant."""
    taken: Any
    """The reply that the process acts on."""


def varied(system: System, before: State, action: Action) -> Varied | None:
    """None if no variant changes the operation or the reply of this action."""
    model = entry_of(system)
    if (variant := model.variants(system).get(action.name)) is None:
        return None
    # Without a reply the process does not ask the variant.
    answered = action.op is not None and (action.result is not None or action.op[0] in REPLYLESS)
    for process, usual in model.usual_moves(system, before, action):
        if usual.name == action.name:
            move = variant(action.rank, process, usual._replace(then=lambda reply: reply))
            if move.op == action.op:
                found = Varied(usual.op, move.then(action.result) if answered else None)
                return None if found == (action.op, action.result) else found
    return None


def changes(system: System, run: Trace) -> dict[int, str]:
    """By its number, how a user's variant has changed each step."""
    found = {}
    for number, (before, action, _) in enumerate(run.steps if entry_of(system).variants(system) else (), start=1):
        if (change := varied(system, before, action)) is not None:
            call, reply = words.operation(change.usual), words.held(change.usual[1], change.taken)
            parts = [f"the usual call is {call}"] * (change.usual != action.op)
            parts += [f"the rank acts as if the reply were {reply}"] * (change.taken != action.result)
            found[number] = "; ".join(parts)
    return found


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
    """Where the run leaves the sound model. None if it never does.

    A mutation often changes first what a process intends, which no reader sees. So the sound model follows the run's
    actions in states of its own, and the first step that looks different is marked.
    """
    model = entry_of(system)
    if model.variants(system):
        for number, how in changes(system, run).items():
            name = run.actions[number - 1].name
            return Cause(
                number, f"Step {number} is the first that the variant of {name} changes.", f"{how[0].upper()}{how[1:]}."
            )
        return None
    if (sound := model.sound(system)) is system:
        return None
    shadow = _followed(sound, run)
    taken, followed, count = model.narrate(run), model.narrate(shadow), len(shadow.actions)

    hidden = " ".join(filter(None, map(model.hidden_effects.get, model.missing(system)))) or _UNSEEN

    def after(steps: int, action: Action, state: State) -> Narration:
        return model.narrate(Trace((*shadow.states[: steps + 1], state), (*shadow.actions[:steps], action)))

    def at_fault(number: int, instead: str) -> Cause:
        return Cause(number, f"Step {number} is the first that the sound model would not take.", instead)

    for at in range(count):
        if shadow.states[at + 1] != run.states[at + 1] and (instead := _contrast(taken, followed, at)):
            return at_fault(at + 1, instead)
    if count < len(run.actions):
        step = _alternative(sound, shadow.states[-1], run.actions[count], enabled(system, run.states[count]))
        instead = (_contrast(taken, after(count, *step), count) or hidden) if step else "The guard forbids it here."
        return at_fault(count + 1, instead)
    for at in range(count, 0, -1):
        offered = enabled(system, run.states[at])
        for step in successors(sound, shadow.states[at]):
            if step[0] not in offered and sound.fair(step[0]) is not None:
                return Cause(
                    at, f"After step {at} a step is missing.", f"In the sound model: {after(at, *step).line(at)}."
                )
    unseen = first_difference(system, run)
    return None if unseen is None else at_fault(unseen, hidden)


def _followed(sound: System, run: Trace) -> Trace:
    """The actions of the run on the sound model, as far as it can take them."""
    states = [sound.initial()]
    for action in run.actions:
        if (after := dict(successors(sound, states[-1])).get(action)) is None:
            break
        states.append(after)
    return Trace(tuple(states), run.actions[: len(states) - 1])


def _alternative(
    sound: System, state: State, taken: Action, offered: tuple[Action, ...]
) -> tuple[Action, State] | None:
    """The sound step of the same process that is most like the one taken, among those that the mutant lacks."""
    own = [each for each in successors(sound, state) if each[0].rank == taken.rank and each[0] not in offered]
    own = [
        each
        for each in own
        if sound.fair(each[0]) is not None or each[0].name == taken.name or each[0].note == taken.note
    ]
    return min(
        own,
        key=lambda each: (each[0].name != taken.name, each[0].note != taken.note, sound.fair(each[0]) is None),
        default=None,
    )


def _contrast(taken: Narration, sound: Narration, at: int) -> str:
    """How this step of the sound model differs from the one that was taken; empty if it looks the same."""
    ours, theirs = taken.steps[at], sound.steps[at]
    if ours.words == theirs.words:
        held = dict(zip(taken.lanes, ours.holds, strict=False))
        for lane, right in zip(sound.lanes, theirs.holds, strict=False):
            if held.get(lane, right) != right:
                return f"With the guard, {lane} would now have: {'; '.join(right)}."
        if ours.news == theirs.news:
            return ""
        if not theirs.news:
            return f"With the guard it would not have this result: {'; '.join(ours.news)}."
    return f"With the guard: {sound.line(at)}."


def explanation(system: System, run: Trace) -> Iterator[str]:
    """The lines that say why the run of a mutant or a variant fails."""
    if lacks := missing_guards(system):
        yield lacks
    if found := cause(system, run):
        yield f"{found.what} {found.instead}"
