"""The steps of the store protocols in words."""

from collections.abc import Mapping
from typing import Any

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State
from coxless_model.narration.knowledge import ENDS, known
from coxless_model.narration.lanes import lanes
from coxless_model.narration.step import Narration, Step
from coxless_model.narration.words import key, operation, reply
from coxless_model.spec.sickness import Cut
from coxless_model.spec.store import REPLYLESS

EVENTS: Mapping[str, str] = {
    "crash": "crashes",
    "restart": "is started again",
    "second_process": "is started a second time",
    "leave": "leaves on purpose",
    "go_stale": "has sent no heartbeat for the whole timeout",
    "mark_dead": "its supervisor reports it dead",
    "lose_store": "dies, and comes back empty",
    "move_store": "the launchers choose a new, empty store",
    "permit": "gets a permit for its list",
    "await_permit": "gets no permit in time, and begins its recovery",
    "settle": "the fence drops the lists that were not decided",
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


def narrate(run: Trace) -> Narration:
    names, store, acting = lanes(run)

    def cuts(state: State) -> tuple[tuple[int, int], ...]:
        links = state.shared.sickness.cuts if hasattr(state.shared, "sickness") else ()
        return tuple((names.index(f"rank {each.culprit}"), names.index(f"rank {each.other}")) for each in sorted(links))

    steps = (step(lane, *each)._replace(cuts=cuts(each[2])) for lane, each in zip(acting, run.steps, strict=True))
    return Narration(names, store, tuple(steps))


def step(lane: int, before: State, action: Action, after: State) -> Step:
    """What there is to draw of one action."""
    if isinstance(action.result, Cut):
        what = "is cut" if action.name == "cut_link" else "heals"
        return Step(lane, f"the link of rank {action.result.culprit} to rank {action.result.other} {what}")
    if action.name == "follow":
        return Step(lane, f"follows to store {action.result}")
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
        over = "the wait times out"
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
