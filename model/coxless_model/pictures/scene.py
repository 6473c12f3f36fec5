"""What there is to draw of a trace: the lanes, and what happens in each step."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, System, violations
from coxless_model.pictures import failover, jobs
from coxless_model.pictures.knowledge import ENDS, known
from coxless_model.pictures.lanes import lanes
from coxless_model.pictures.remedies import remedy
from coxless_model.pictures.step import Step as Step
from coxless_model.pictures.words import key, operation, reply, shortened
from coxless_model.runs.claims import OWN
from coxless_model.runs.itf import Deviation, TraceFile, execute
from coxless_model.savepoints.failover.system import Failover
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.system import Savepoints
from coxless_model.spec.drawn import Drawn
from coxless_model.spec.environment import Hardened
from coxless_model.spec.sickness import Cut
from coxless_model.spec.store import REPLYLESS

MOST_RANKS = 16
"""With more lanes, a picture could not be read."""


class NotDrawable(ValueError):
    """A trace of which there is no picture; the message says why."""


class Broken(NamedTuple):
    """The property that the trace breaks."""

    after: int
    """The number of the step that breaks it."""
    property: str
    wrong: str
    meaning: str


class Scene(NamedTuple):
    title: str
    story: str
    """What goes wrong."""
    remedy: str
    """Why the protocol of the library does not have it; empty if that is not known."""
    lanes: tuple[str, ...]
    store: int
    """Which of the lanes is that of the store."""
    steps: tuple[Step, ...]
    broken: Broken | None
    loop: int | None
    """For a run that goes on for ever: after its last step, all that follows this step happens again."""


def refuse_undrawable(system: System) -> None:
    """Raise NotDrawable if no run of the system has a picture."""
    if not isinstance(system, Drawn | Hardened | Savepoints | Mirrors | Failover):
        raise NotDrawable(
            f"only runs of the store protocols and of savepoints have pictures, not those of {system.name}"
        )
    ranks = system.setting.ranks if isinstance(system, Hardened) else system.ranks
    if ranks > MOST_RANKS:
        raise NotDrawable(
            f"a picture has room for {MOST_RANKS} ranks, and this run has {ranks}: "
            "'coxless replay' prints its steps, or look for the same failure with fewer ranks"
        )


def scene(file: TraceFile) -> Scene:
    """What there is to draw. Raises NotDrawable."""
    system = file.system
    refuse_undrawable(system)
    run = execute(system, file)
    if isinstance(run, Deviation):
        raise NotDrawable(f"the model does not run like this: at state {run.step}, {run.wrong}")
    drawn = scene_of(system, run, file.broken, file.wrong)
    story = " ".join(file.prose.split())
    title = file.title if file.broken and file.title.startswith(file.broken) else file.title.capitalize()
    return drawn._replace(title=title, story=story, remedy=remedy(file), loop=file.loop)


def scene_of(system: System, run: Trace, broken: str = "", wrong: str = "") -> Scene:
    """What there is to draw of a run that has no title and no story.

    Args:
        system: The drawn or the hardened protocol, or a model of savepoints.
        run: A run of it.
        broken: The property that the run breaks, if any.
        wrong: How it breaks it.

    Raises:
        NotDrawable: It is another system, or has too many ranks.
    """
    refuse_undrawable(system)
    marked = _broken(system, run, broken, wrong) if broken else None
    if isinstance(system, Savepoints | Mirrors):
        return Scene("A run of the model", "", "", *jobs.drawn(system, run), marked, None)
    if isinstance(system, Failover):
        return Scene("A run of the model", "", "", *failover.drawn(run), marked, None)
    placed = lanes(run)
    steps = tuple(step(lane, *each) for lane, each in zip(placed.acting, run.steps, strict=True))
    return Scene("A run of the model", "", "", placed.names, placed.store, steps, marked, None)


EVENTS: Mapping[str, str] = {
    "crash": "crashes",
    "restart": "is started again",
    "second_process": "is started a second time",
    "leave": "leaves on purpose",
    "go_stale": "has been silent for the timeout",
    "mark_dead": "its supervisor reports it dead",
    "lose_store": "dies, and comes back empty",
    "join_timeout": "the join timeout passes",
    "hang": "hangs, and goes on beating",
    "wake_up": "wakes up",
    "restart_hung": "is killed by its supervisor, and started again",
    "step_aside": "steps aside",
    "blame_itself": "steps aside, though it is not the culprit",
    "vote_after_all": "stops waiting to be left behind",
    "end_quarantine": "leaves its quarantine",
}
FAULTS: Mapping[str, str] = {
    "the step failed": "its training step failed",
    "wrong suspicion": "wrong: it is alive",
    "evicted": "evicted: it is alive",
    "clock skew": "wrong: the clocks differ",
    "stale": "this answer is old",
    "behind": "this answer is old",
}
"""Notes of actions that a reader must see."""
LOST = ("connection lost", "not delivered", "not applied")


def step(lane: int, before: State, action: Action, after: State) -> Step:
    """What there is to draw of one action."""
    if isinstance(action.result, Cut):
        what = "is cut" if action.name == "cut_link" else "heals"
        return Step(lane, f"the link of rank {action.result.culprit} to rank {action.result.other} {what}")
    if action.name in EVENTS:
        return Step(
            lane,
            EVENTS[action.name],
            ends=action.name in ("crash", "leave", "lose_store"),
            begins=action.name in ("restart", "second_process", "lose_store"),
        )
    assert action.op is not None
    if action.name == "fall_behind":
        return Step(lane, f"may later be told what {key(action.op[1])} holds now")
    notes = action.note.split(", ")
    if "spared" in notes:
        return Step(lane, "wakes nobody, as nobody can be waiting")
    news = _news(before, action, after)
    faults = "; ".join(FAULTS[note] for note in notes if note in FAULTS)
    drawn = Step(lane, operation(action.op), sent=True, fault=faults, news=news, ends=ENDS in news)
    if any(note in LOST for note in notes):
        unnoticed = action.op[0] in REPLYLESS
        return drawn._replace(arrives=False, reply="lost, and nobody notices" if unnoticed else "the connection breaks")
    if "reply lost" in notes:
        return drawn._replace(answered=True, returns=False, reply="the reply is lost")
    if "patience ran out" in notes:
        over = "the patience runs out"
        return drawn._replace(reply=over) if action.op[0] == "wait" else drawn._replace(said=over, sent=False)
    answer = reply(action.op, action.result)
    if action.op[0] == "barrier" and not answer:
        return drawn._replace(reply="waits")
    return drawn._replace(sent=action.op[0] != "barrier_reply", answered=bool(answer), reply=answer)


def _news(before: State, action: Action, after: State) -> tuple[str, ...]:
    """What the acting process knows only after the step."""
    then, now = _processes(before, action), _processes(after, action)
    place = int("second process" in action.note)
    if len(now) < len(then):
        return (ENDS,)
    return tuple(each for each in known(now[place]) if each not in known(then[place]))


def _processes(state: State, action: Action) -> tuple[Any, ...]:
    rank = state.ranks[action.rank]
    return tuple(getattr(rank, "processes", (rank,)))


def _broken(system: System, run: Trace, name: str, wrong: str) -> Broken:
    """The first state that breaks the property; the last one if the property is about the whole run."""
    meanings = {each.id: each.meaning for each in system.goals} | {each.id: each.meaning for each in system.invariants}
    broken = (number for number, state in enumerate(run.states) if name in dict(violations(system, state)))
    return Broken(next(broken, len(run.actions)), name, shortened(wrong), meanings.get(name, OWN))
