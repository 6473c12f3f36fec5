"""The answers for a job with savepoints. Its ranks are in no crew, so they rest on what its launcher publishes."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from coxless._internal.codec import typed
from coxless._internal.words import listed, span
from coxless.cli.crew_status.causes import causes_of
from coxless.cli.crew_status.look import SAVEPOINTS, Look
from coxless.cli.crew_status.observation import Observation
from coxless.cli.crew_status.report import Cause, Process, Report, Savepoints, Slowest, State, Waiting, processes_of
from coxless.protocol.values import LONGEST_PUBLISHED, Member
from coxless.savepoints.launcher.drivers.health.board import ADVICE, stack_lines
from coxless.savepoints.vitals import Finding, Kind

STILL = 2.0
"""The ranks are called waiting after so many seconds without a step, and the time of `STILL_STEPS` steps."""
STILL_STEPS = 3
FIRST_STEP = 30.0
"""The same for the first step, whose length is not known."""


@dataclass(frozen=True)
class _Transfer:
    text: str
    blocks: bool


@dataclass(frozen=True)
class _Activity:
    member: str
    transfers: tuple[_Transfer, ...]
    unwritten: str
    findings: tuple[Finding, ...] | None


def report_on_savepoints(seen: Observation, store: str) -> Report | None:
    """The report; None if no launcher of this crew has published figures that can be read."""
    look = seen.look
    if (published := _published(look)) is None:
        return None
    member, told = published
    activities = [] if told.ended else list(_activities(seen))
    transfers = {f"{_host(who)} {each.text}": each.blocks for who, own in activities for each in own.transfers}
    told, blocking = replace(told, transfers=tuple(transfers)), next(filter(transfers.get, transfers), None)
    findings = [each for _, own in activities for each in own.findings or () if each.ranks]
    stall, slow = (next((each for each in findings if each.kind is kind), None) for kind in (Kind.HUNG, Kind.STRAGGLER))
    waiting = None if told.ended else _waiting(seen, told, member, blocking, stall)
    step = max(told.positions)
    state: State = "running"
    summary = f"the ranks are at step {step}"
    if told.ended:
        kept = "without a savepoint" if told.latest is None else f"with a savepoint of step {told.latest.position}"
        state, summary = "ended", f"the job has ended{' after a fault,' * (told.restarting is not None)} {kept}"
    elif waiting is not None:
        state, summary = "waiting", waiting.reason
    return Report(
        store,
        state,
        summary,
        seen.seconds,
        look.keys,
        look.run,
        protocol=None if look.record is None else str(look.record).partition(" ")[0],
        rate=told.rate if state == "running" else None,
        world_size=told.world_size or told.full_size or len(told.positions),
        position=step,
        waiting=waiting,
        slowest=slow and Slowest(slow.ranks[0], slow.seconds, slow.step_time),
        causes=(*causes_of(look, ()), *map(_cause, findings), *_failed_writes(activities)),
        savepoints=told,
    )


def _host(launcher: Process) -> str:
    return launcher.host or f"the machine of rank {launcher.rank}"


def _activities(seen: Observation) -> Iterator[tuple[Process, _Activity]]:
    """Those of the living launchers. One that was lost has left its last one in the store."""
    members = {str(member) for member, _ in seen.look.members}
    for launcher in (each for each in processes_of(seen) if each.takes_part and each.heartbeat == "beating"):
        with suppress(ValueError, RecursionError):
            text = seen.look.activities.get(launcher.rank, "")[:LONGEST_PUBLISHED]
            activity = typed(_Activity, json.loads(text), _is_plausible)
            if activity.member in members:
                yield launcher, activity


def _cause(finding: Finding) -> Cause:
    return Cause(str(finding.kind), finding.ranks, finding.text, ADVICE[finding.kind], finding.kind is Kind.HUNG)


def _failed_writes(activities: list[tuple[Process, _Activity]]) -> Iterator[Cause]:
    if failed := [(who, own.unwritten) for who, own in activities if own.unwritten]:
        text = f"{failed[0][1]} (on {listed([_host(who) for who, _ in failed])})"
        advice = "The training goes on, and the write is tried again. Until then no new state is on a disk."
        yield Cause("checkpoint", tuple(who.rank for who, _ in failed), text, advice, stalls=False)


def _waiting(
    seen: Observation, told: Savepoints, member: Member, transfer: str | None, stall: Finding | None
) -> Waiting | None:
    launchers = processes_of(seen)
    launcher = next(each for each in launchers if each.rank == member.rank)
    gone = [each for each in launchers if each.heartbeat != "beating" and (each.takes_part or each is launcher)]
    if gone and told.full_size is not None:
        hosts = listed(list(map(_host, gone)))
        old = ", so these figures are old" * (launcher in gone)
        advice = "Run the job's command on a new machine for each lost one, unless a spare waits."
        reason = f"no launcher answers on {hosts}{old}"
        return Waiting(tuple(each.rank for each in gone), gone[0].heartbeat_age or seen.seconds, reason, (advice,))
    where = "" if launcher.pid is None else f" ({launcher.host}:{launcher.pid})"
    if launcher.heartbeat == "left":
        reason = f"the launcher{where} has left the store after an error, so these figures are old"
        return Waiting((), seen.seconds, reason, ("It joins again for its next savepoint. Its log has the error.",))
    if launcher.heartbeat != "beating":
        seconds = launcher.heartbeat_age or seen.seconds
        reason = f"the launcher{where} is gone, frozen or cut off from the store, so these figures are old"
        advice = "If it is dead, so are its ranks and savepoints: start the job again, from its --checkpoint."
        return Waiting((), seconds, reason, (advice,))
    if stall is not None:
        return Waiting(stall.ranks, stall.seconds, stall.text, (*stack_lines(stall.stack), ADVICE[Kind.HUNG]))
    if awaited := transfer or told.waiting:
        return Waiting((), told.restarting or told.still, awaited, ())
    if told.restarting is not None and told.faults:
        fault, step = told.faults[-1], told.latest.position if told.latest else 0
        reason = f"all ranks restart from step {step}, {span(told.restarting)} after rank {fault.rank} {fault.reason}"
        return Waiting((fault.rank,), told.restarting, reason, ())
    if told.still > (max(STILL, STILL_STEPS / told.rate) if told.rate else FIRST_STEP):
        reason = f"no rank has made a step for {span(told.still)}"
        advice = (
            "An evaluation, code outside of the loop, or a hang. A rank that keeps the others waiting is reported "
            "within a minute, or within ten usual steps if that is longer."
        )
        return Waiting((), told.still, reason, (advice,))
    return None


def _published(look: Look) -> tuple[Member, Savepoints] | None:
    text = look.told.get(SAVEPOINTS)
    if text is None or len(text) > LONGEST_PUBLISHED:
        return None
    try:
        found = json.loads(text)
        told: Savepoints = typed(Savepoints, found, _is_plausible)
    except ValueError, RecursionError:
        return None
    members = [member for member, _ in look.members] or look.heartbeats  # without a register there is no list
    member = next((each for each in members if str(each) == found.get("member")), None)
    return (member, told) if member and told.positions and (told.full_size or len(members) == 1) else None


def _is_plausible(number: float) -> bool:
    return number == 0 or 1e-9 < number < 1e18  # also refuses NaN
