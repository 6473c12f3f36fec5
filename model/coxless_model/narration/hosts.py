"""The steps of one host in a crew of hosts, in words. Rank 0 is its leader."""

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State
from coxless_model.narration.step import Narration, Step, around_hub

_QUESTIONS = {
    "vote_ok": "has every step worked?",
    "vote_holds": "does every rank have the state?",
    "confirm": "does every rank know the decision?",
}
_PLAIN = {
    "lose": "is lost, and comes back",
    "train": "trains",
    "shard": "the job shards its model",
    "meet": "meets the same shard of the other hosts",
    "average": "runs the loop body, and averages its shard",
    "agree": "its ranks compare their outcomes",
}


def narrate(run: Trace) -> Narration:
    order, names, middle = around_hub(len(run.states[0].shared.host.ranks), "rank", "host")
    steps = (Step(order.index(each.rank), _said(before, each), str(each.result or "")) for before, each, _ in run.steps)
    return Narration(names, middle, tuple(steps))


def _said(before: State, action: Action) -> str:
    match action.name:
        case "round" if action.result:
            return f"its ranks vote: {_QUESTIONS[before.shared.host.ranks[0].at]}"
        case "round":
            return "its ranks meet, and some are new"
        case "decide":
            return "waits for the leader" if action.rank else "votes in the crew of hosts"
        case "share" if action.rank:
            return "reads the decision" if action.result else "misses the decision"
        case "share":
            return "writes the decision for the others"
    return _PLAIN[action.name]
