"""The steps of one machine's ranks and launcher in words."""

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.narration.step import Narration, Step, around_hub

_USUAL = {
    "read": "has read the savepoint",
    "void": "begins its copy",
    "seal": "ends its copy",
    "pass_by": "passes a boundary",
    "passed": "is seen at its boundary",
    "ranks_ended": "restarts the ranks",
    "vote": "votes: {}",
    "decide": "the crew commits: {}",
    "decided": "learns the decision",
    "pin": "begins a checkpoint",
    "unpin": "ends the checkpoint",
    "add_slot": "adds a third slot",
}
_FAULTS = {
    "crash": "crashes",
    "kill": "is killed",
    "fail_copy": "its copy fails",
    "time_out": "gives up its wait",
    "give_up": "gives the round up",
    "lose_vote": "its vote is lost",
    "abort": "another machine aborts boundary {}",
    "outvoted": "is outvoted",
}


def narrate(run: Trace) -> Narration:
    order, names, middle = around_hub(len(run.states[0].ranks), "rank", "launcher")
    steps = (
        _step(order, before, action, after)._replace(
            news=tuple(each for each in _news(action.rank, after) if each not in _news(action.rank, before)),
            holds=tuple(_holds(who, after) for who in order),
        )
        for before, action, after in run.steps
    )
    return Narration(names, middle, tuple(steps))


def _step(order: list[int], before: State, action: Action, after: State) -> Step:
    lane, name = order.index(action.rank), action.name
    if name == "ask":
        writes = after.ranks[action.rank].writes
        reply = f"write slot {writes.slot}" if writes else str(action.result)
        return Step(lane, f"at boundary {before.ranks[action.rank].tick}", reply, sent=True, answered=True)
    if name == "may_start":
        return Step(lane, "chooses what the ranks resume" if action.result else "lets no rank start yet", usual=True)
    if name == "written":
        return Step(lane, "its copy is whole", sent=True)
    if name == "resume":
        reply = f"resume savepoint {action.result}" if action.result else "begin at step 0"
        return Step(lane, "starts", reply, sent=True, answered=True)
    result = action.result if name == "abort" else {True: "yes", False: "no"}.get(action.result, "not yet")  # type: ignore[call-overload]
    return Step(
        lane,
        (_USUAL | _FAULTS)[name].format(result),
        ends=name in ("crash", "kill"),
        usual=name in _USUAL,
        starts=tuple(range(len(order))) if name == "ranks_ended" else (),
    )


def _holds(who: int, state: State) -> tuple[str, ...]:
    if who != ENVIRONMENT:
        slots = enumerate(state.ranks[who].slots)
        return tuple(f"slot {slot}: {f'savepoint {copy.number}' if copy else 'empty'}" for slot, copy in slots)
    ledger = state.shared.ledger
    last, now = ledger.committed, ledger.round
    lines = (
        f"committed: savepoint {last.number} in slot {last.slot}" if last else "nothing is committed",
        f"savepoint {now.savepoint.number}: {now.phase}" if now else "",
        "" if ledger.pinned is None else f"a checkpoint reads slot {ledger.pinned}",
    )
    return tuple(filter(None, lines))


def _news(who: int, state: State) -> tuple[str, ...]:
    """A rank's step changes the launcher's round too."""
    return tuple(dict.fromkeys((*_holds(who, state), *_holds(ENVIRONMENT, state))))
