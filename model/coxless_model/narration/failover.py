"""The steps of a job whose store moves, in words. The lane in the middle is the checkpoint folder."""

from collections.abc import Iterator
from typing import Any

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.failover.state import FOLDER, GONE, Job
from coxless_model.failover.system import FAULTS
from coxless_model.narration.step import Narration, Step, around_hub
from coxless_model.narration.values import numbered

_SAID = {
    "learn": "learns a later term from {}",
    "record": "records its term",
    "propose": "proposes a term of {}",
    "force": "forces a term of {}",
    "prepare": "asks {} for a promise",
    "accept": "asks {} to accept",
    "write_folder": "writes its request",
    "read_folder": "reads all requests",
    "give_up": "gives its ballot up",
    "withdraw": "ends, since it has voted to replace the part of {}",
    "commit": "its store commits with {}",
    "checkpoint": "writes a checkpoint",
    "crash": "is lost",
    "freeze": "freezes",
    "thaw": "thaws",
    "leave": "gets SIGTERM",
    "replace": "comes at the first address, and finds {}",
    "add_spare": "comes as a spare, and finds {}",
    "step_in": "takes a vacant place",
}
_TO_THE_FOLDER = ("record", "write_folder", "read_folder", "checkpoint")


def narrate(run: Trace) -> Narration:
    last = run.states[-1].shared
    order, names, middle = around_hub(len(last.machines), "machine", "folder" if last.folder else "network")

    def with_state(step: Step, job: Job) -> Step:
        cuts = tuple((order.index(one), order.index(other)) for one, other in sorted(job.cut))
        return step._replace(cuts=cuts, holds=tuple(_holds(job, who) for who in order))

    steps = (with_state(_step(order.index(each[1].rank), *each), each[2].shared) for each in run.steps)
    return Narration(names, middle, tuple(steps))


def _step(lane: int, before: State, action: Action, after: State) -> Step:
    name, who = action.name, action.rank
    result: Any = action.result
    if name == "start":
        return Step(lane, f"MIN is {result[0]}, {'with' if result[1] else 'without'} a folder", usual=True, actor="job")
    if name == "start_with_spare":
        return Step(lane, f"MIN is {result}, and the last machine is a spare", usual=True, actor="job")
    if name == "heal":
        return Step(lane, "the links heal", actor="network")
    if name == "cut":
        return Step(lane, "; ".join(_cut_links(result)), actor="network")
    step = Step(lane, _SAID[name].format(_named(result)), sent=name in _TO_THE_FOLDER, usual=name not in FAULTS)
    if name == "accept" and result == who:
        step = step._replace(said="accepts its own proposal")
    if who == ENVIRONMENT or who >= len(before.shared.machines):
        return step._replace(begins=who != ENVIRONMENT)
    then, now = before.shared, after.shared
    if now.machines[who].at == GONE:
        return step._replace(ends=True)
    term = _holds(now, who) if now.machines[who].term != then.machines[who].term else ()
    return step._replace(news=(*_ballot(then, action, now), *term))


def _cut_links(links: tuple[tuple[int, int], ...]) -> Iterator[str]:
    for one in dict(links):
        yield f"{_named(one)} is cut off from {numbered('machine', (other for each, other in links if each == one))}"


def _ballot(then: Job, action: Action, now: Job) -> Iterator[str]:
    """How the step leaves the machine's ballot, and why those who have granted it are enough."""
    if action.name not in ("propose", "force", "prepare", "accept", "read_folder"):
        return
    who, voters = action.rank, then.machines[action.rank].term.voters
    was, proposal = then.machines[who].proposal, now.machines[who].proposal
    if action.note:
        yield action.note
    if was and proposal and was.value != proposal.value:
        yield f"adopts the term of {_named(proposal.value.voters)}"
    if proposal and proposal.accepting == bool(was and was.accepting):
        yield "no quorum yet"
    elif proposal or then.ghost.chosen != now.ghost.chosen:
        last = FOLDER if action.name == "read_folder" else action.result if was else who
        granted = {*(was.granted if was else ()), last}
        count = f"{len(granted - {FOLDER})} of {len(voters)} voters"
        if any(each and each.forced_by for each in (was, proposal)):
            yield f"forced by {count}"
        elif FOLDER in granted:
            yield f"quorum: {count}, and the folder"
        else:
            yield f"quorum: {count}" + (
                ", with the tie broken in its favour" if 2 * len(granted) == len(voters) else ""
            )
    elif now.machines[who].term == then.machines[who].term:
        yield "a higher ballot has won"


def _holds(job: Job, who: int) -> tuple[str, ...]:
    if who >= len(job.machines) or (who == FOLDER and job.folder is None):
        return ()
    if who != FOLDER and job.machines[who].at == GONE:
        return ("gone",)
    term = job.acceptor(who).term
    return f"term {term.number}: {_named(term.voters)}", f"store on machine {term.host}"


def _named(who: int | tuple[int, ...] | None) -> str:
    if isinstance(who, tuple):
        return numbered("machine", who)
    return "the folder" if who == FOLDER else f"machine {who}"
