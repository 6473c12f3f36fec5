"""What there is to draw of a job whose store moves. The lane in the middle is the checkpoint folder."""

from typing import Any

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.pictures.step import Step
from coxless_model.savepoints.failover.state import FOLDER, GONE
from coxless_model.savepoints.failover.system import FAULTS

_SAID = {
    "learn": "learns a later term from {}",
    "record": "records its term",
    "propose": "proposes a term of {}",
    "force": "forces a term of {}",
    "prepare": "prepare: asks {}",
    "accept": "accept: asks {}",
    "write_folder": "writes its request",
    "read_folder": "reads all requests",
    "give_up": "gives its ballot up",
    "commit": "its store commits with {}",
    "checkpoint": "writes a checkpoint",
    "crash": "is lost",
    "freeze": "freezes",
    "thaw": "thaws",
    "leave": "gets SIGTERM",
    "replace": "comes at the first address, and finds {}",
    "add_spare": "joins the store of {}",
    "step_in": "takes a vacant place",
    "heal": "the links heal",
}
_TO_THE_FOLDER = ("record", "write_folder", "read_folder", "checkpoint")


def drawn(run: Trace) -> tuple[tuple[str, ...], int, tuple[Step, ...]]:
    """The names of the lanes, the place of the one in the middle, and the steps."""
    last = run.states[-1].shared
    middle, hub = (len(last.machines) + 1) // 2, "folder" if last.folder else "network"
    order = [*range(middle), ENVIRONMENT, *range(middle, len(last.machines))]
    names = tuple(hub if who == ENVIRONMENT else f"machine {who}" for who in order)
    return names, middle, tuple(_step(order.index(each[1].rank), *each) for each in run.steps)


def _step(lane: int, before: State, action: Action, after: State) -> Step:
    name, who = action.name, action.rank
    result: Any = action.result
    if name == "start":
        return Step(lane, f"MIN is {result[0]}, {'with' if result[1] else 'without'} a folder", usual=True)
    if name == "start_with_spare":
        return Step(lane, f"MIN is {result}, and the last machine is a spare", usual=True)
    if name == "cut":
        return Step(lane, "cut: " + ", ".join(f"{'folder' if one == FOLDER else one}-{other}" for one, other in result))
    step = Step(lane, _SAID[name].format(_named(result)), sent=name in _TO_THE_FOLDER, usual=name not in FAULTS)
    if who == ENVIRONMENT or who >= len(before.shared.machines):
        return step._replace(begins=who != ENVIRONMENT)
    own = after.shared.machines[who]
    if own.at == GONE or own.term == before.shared.machines[who].term:
        return step._replace(ends=own.at == GONE)
    return step._replace(news=(f"term {own.term.number}: {_named(own.term.voters)}", f"store on {own.term.host}"))


def _named(who: int | tuple[int, ...] | None) -> str:
    if isinstance(who, tuple):
        return f"machine{'s' * (len(who) > 1)} {', '.join(map(str, who))}"
    return "the folder" if who == FOLDER else f"machine {who}"
