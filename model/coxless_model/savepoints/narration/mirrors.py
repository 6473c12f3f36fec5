"""The steps of a job's machines in words. The lane in the middle is their crew, with the checkpoint folder."""

from collections.abc import Iterator

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.narration.step import Narration, Step, around_hub
from coxless_model.narration.values import numbered
from coxless_model.savepoints.mirrors import state as mirrors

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
    "suspect": "is cut off, and taken for lost",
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
    "finish": "all ranks have finished, so it votes no",
}
_PLANS = {mirrors.START: "start from", mirrors.WAIT: "wait with", mirrors.LOAD: "load", mirrors.COMMIT: "commit"}


def narrate(run: Trace) -> Narration:
    order, names, middle = around_hub(len(run.states[0].shared.machines), "machine", "crew")

    def with_state(step: Step, job: mirrors.Job) -> Step:
        cuts = tuple((order.index(who), middle) for who, own in enumerate(job.machines) if own.at == mirrors.AWAY)
        return step._replace(cuts=cuts, holds=tuple(_holds(job, who) for who in order))

    return Narration(names, middle, tuple(with_state(_step(order, *each), each[2].shared) for each in run.steps))


def _step(order: list[int], before: State, action: Action, after: State) -> Step:
    then, now, name, who = before.shared, after.shared, action.name, action.rank
    ends = who != ENVIRONMENT and now.machines[who].at == mirrors.ABSENT
    step = Step(order.index(who), "", news=tuple(_news(then, now, who)), ends=ends)
    if name == "decide":
        joiners = [each for each in now.present if each not in then.present]
        said = "the vote passes" if now.decision and now.decision.counts else "the vote fails"
        said += "".join(f"; machine {each} joins" for each in joiners)
        return step._replace(said=said, usual=True, starts=tuple(map(order.index, joiners)))
    if name == "plan":
        what = f"savepoint {now.plan.saved.tick}" if now.plan.saved else "step 0"
        return step._replace(said=f"plan: {_PLANS.get(now.plan.action, 'end with')} {what}", sent=True)
    if name in ("learn", "read_plan"):
        reply = "the plan" if name == "read_plan" else "the decision" + ", and leaves" * ends
        return step._replace(said=f"learns {reply}", reply=reply, answered=True)
    said = (_OF_A_MACHINE | _FAULTS_OF_A_MACHINE | _VOTES).get(name, name.replace("_", " ")).format(action.result)
    if name == "crash" and then.votes[who] == mirrors.READY and then.plan and then.plan.action in mirrors.ENDINGS:
        said = "is gone, after its last write"
    if name == "begin_pull":
        said = f"pulls from machine {then.ring[then.ring.index(who) - 1]}"
    return step._replace(said=said, sent=name in _VOTES, usual=name in _OF_A_MACHINE)


def _news(then: mirrors.Job, now: mirrors.Job, who: int) -> Iterator[str]:
    if who in now.present and _holds(now, who) != _holds(then, who):
        yield from _holds(now, who)
    if now.checkpoint != then.checkpoint:
        yield from _holds(now, ENVIRONMENT)
    if now.plan and not then.plan and now.plan.action not in mirrors.ENDINGS:
        yield from (f"part {each.part} on {numbered('machine', each.keepers)}" for each in now.plan.parts)
    if now.outcome:
        yield f"the job has {now.outcome}" + (f", savepoint {now.rescued.tick} is rescued" if now.rescued else "")
    if now.success:
        yield "it exits with 0"


def _holds(job: mirrors.Job, who: int) -> tuple[str, ...]:
    if who == ENVIRONMENT:
        return (f"checkpoint of {_copy(job.checkpoint)}" if job.checkpoint else "no checkpoint",)
    own = job.machines[who]
    return tuple(_copy(each) for each in own.copies if each.parts) or (
        "gone" if own.at == mirrors.ABSENT else "no copy",
    )


def _copy(copy: mirrors.Copy) -> str:
    remarks = ("" if copy.committed else " (open)") + (" (torn)" if copy.torn else "")
    return f"savepoint {copy.saved.tick}: {numbered('part', copy.parts)}{remarks}"
