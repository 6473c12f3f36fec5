"""What there is to draw of a job with savepoints: of its machines, or of the ranks of one."""

from collections.abc import Iterator

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.pictures.step import Step
from coxless_model.savepoints.mirrors import state as mirrors
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.system import Savepoints

_OF_A_MACHINE = {
    "write": "writes savepoint {}",
    "begin_pull": "begins its mirror",
    "end_pull": "has its mirror",
    "drop": "drops the aborted round",
    "fetch": "copies part {}",
    "archive": "has all write savepoint {} to the folder",
    "upload": "has written its parts of savepoint {}",
    "write_manifest": "the manifest is written",
}
_FAULTS_OF_A_MACHINE = {
    "crash": "is lost",
    "suspect": "is taken for lost",
    "leave": "gets SIGTERM",
    "pass_by": "its rank passes savepoint {}",
    "fail_write": "the copy of savepoint {} fails",
    "fail_pull": "its mirror fails",
    "refused": "the machine before it lacks that savepoint",
    "drop_upload": "the storage drops its write of savepoint {}",
    "dismiss": "is told that it was replaced, and {} its rescued copy",
    "stall": "its {} stands still",
    "deadline": "gives its {} up at the deadline",
}
_VOTES = {
    "vote_yes": "votes for savepoint {}",
    "vote_ready": "votes for the plan",
    "vote_no": "votes no",
    "abort": "aborts the round, so it votes no",
    "lose_abort": "its abort is lost, so it votes no",
    "fail_fetch": "its copy fails, so it votes no",
    "halt": "stops its rank, so it votes no",
    "fail_rank": "its rank fails, so it votes no",
    "admit": "a machine wants to join, so it votes no",
    "finish": "all ranks have finished",
}
_PLANS = {mirrors.START: "start from", mirrors.WAIT: "wait with", mirrors.LOAD: "load", mirrors.COMMIT: "commit"}
_OF_ONE_MACHINE = {
    "read": "has read the savepoint",
    "void": "begins its copy",
    "seal": "ends its copy",
    "pass_by": "passes a boundary",
    "passed": "is seen at its boundary",
    "may_start": "chooses what the ranks resume: {}",
    "ranks_ended": "restarts the ranks",
    "vote": "votes: {}",
    "decide": "the crew commits: {}",
    "decided": "learns the decision",
    "pin": "begins a checkpoint",
    "unpin": "ends the checkpoint",
    "add_slot": "adds a third slot",
}
_FAULTS_OF_ONE_MACHINE = {
    "crash": "crashes",
    "kill": "is killed",
    "fail_copy": "its copy fails",
    "time_out": "gives up its wait",
    "give_up": "gives the round up",
    "lose_vote": "its vote is lost",
    "abort": "another machine aborts tick {}",
    "outvoted": "is outvoted",
}


def drawn(system: Mirrors | Savepoints, run: Trace) -> tuple[tuple[str, ...], int, tuple[Step, ...]]:
    """The names of the lanes, the place of the one in the middle, and the steps."""
    several, middle = isinstance(system, Mirrors), (system.ranks + 1) // 2
    order = [*range(middle), ENVIRONMENT, *range(middle, system.ranks)]
    each, hub = ("machine", "crew") if several else ("rank", "launcher")
    steps = tuple((_of_a_job if several else _of_one_machine)(order, *step) for step in run.steps)
    return tuple(hub if who == ENVIRONMENT else f"{each} {who}" for who in order), middle, steps


def _of_a_job(order: list[int], before: State, action: Action, after: State) -> Step:
    then, now, name, who = before.shared, after.shared, action.name, action.rank
    ends = who != ENVIRONMENT and now.machines[who].at == mirrors.ABSENT
    step = Step(order.index(who), "", news=tuple(_news(then, now, who)), ends=ends)
    if name == "decide":
        joiners = [each for each in now.present if each not in then.present]
        said = "it counts" if now.decision and now.decision.counts else "it does not count"
        said += "".join(f"; machine {each} joins" for each in joiners)
        return step._replace(said=said, usual=True, starts=tuple(map(order.index, joiners)))
    if name == "plan":
        what = f"savepoint {now.plan.saved.tick}" if now.plan.saved else "step 0"
        return step._replace(said=f"plan: {_PLANS.get(now.plan.action, 'end with')} {what}", sent=True)
    if name in ("learn", "read_plan"):
        reply = "the plan" if name == "read_plan" else "the decision" + ", and leaves" * ends
        return step._replace(said=f"learns {reply}", reply=reply, answered=True)
    said = (_OF_A_MACHINE | _FAULTS_OF_A_MACHINE | _VOTES)[name].format(action.result)
    if name == "begin_pull":
        said = f"pulls from machine {then.ring[then.ring.index(who) - 1]}"
    return step._replace(said=said, sent=name in _VOTES, usual=name in _OF_A_MACHINE)


def _news(then: mirrors.Job, now: mirrors.Job, who: int) -> Iterator[str]:
    if who != ENVIRONMENT and now.machines[who].copies != then.machines[who].copies:
        for copy in (each for each in now.machines[who].copies if each.parts):
            parts = f"part{'s' * (len(copy.parts) > 1)} {', '.join(map(str, sorted(copy.parts)))}"
            yield f"savepoint {copy.saved.tick}: {parts}{' (open)' * (not copy.committed)}{' (torn)' * copy.torn}"
    if now.checkpoint and now.checkpoint != then.checkpoint:
        yield f"checkpoint of savepoint {now.checkpoint.saved.tick}"
    if now.outcome:
        yield f"the job has {now.outcome}" + (f", savepoint {now.rescued.tick} is rescued" if now.rescued else "")


def _of_one_machine(order: list[int], before: State, action: Action, after: State) -> Step:
    lane, name, last = order.index(action.rank), action.name, after.shared.ledger.committed
    if name == "ask":
        writes = after.ranks[action.rank].writes
        reply = f"write slot {writes.slot}" if writes else str(action.result)
        return Step(lane, f"at tick {before.ranks[action.rank].tick}", reply, sent=True, answered=True)
    if name == "written":
        return Step(lane, "its copy is whole", sent=True)
    if name == "resume":
        reply = f"resume savepoint {action.result}" if action.result else "begin at step 0"
        return Step(lane, "starts", reply, sent=True, answered=True)
    result = action.result if name == "abort" else {True: "yes", False: "no"}.get(action.result, "not yet")  # type: ignore[call-overload]
    return Step(
        lane,
        (_OF_ONE_MACHINE | _FAULTS_OF_ONE_MACHINE)[name].format(result),
        news=(f"committed: tick {last.tick} in slot {last.slot}",) if last != before.shared.ledger.committed else (),
        ends=name in ("crash", "kill"),
        usual=name in _OF_ONE_MACHINE,
        starts=tuple(range(len(order))) if name == "ranks_ended" else (),
    )
