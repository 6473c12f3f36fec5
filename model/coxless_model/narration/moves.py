"""The steps of the model of the fence in words."""

from coxless_model.checker.results import Trace
from coxless_model.narration.step import Narration, Step, around_hub

_VERBS = {
    "move_store": "the launchers move to",
    "follow": "follows",
    "crash": "crashes",
    "permit": "a term permits the ranks",
    "settle": "a term settles:",
    "decide": "the ranks decide",
}


def narrate(run: Trace) -> Narration:
    order, names, middle = around_hub(len(run.states[0].shared.ranks), "rank", "job")
    steps = (
        Step(order.index(each.rank), f"{_VERBS[each.name]} {each.result or ''}".rstrip(), fault=each.note)
        for each in run.actions
    )
    return Narration(names, middle, tuple(steps))
