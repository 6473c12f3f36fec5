"""Says in words what a crew does, what it waits for, and what somebody can do about it."""

from dataclasses import replace

from coxless._internal.words import listed, ranks_named
from coxless.cli.crew_status.causes import causes_of
from coxless.cli.crew_status.look import SAVEPOINTS
from coxless.cli.crew_status.observation import Observation
from coxless.cli.crew_status.report import Cause, Process, Report, State, Waiting, processes_of, slowest_of
from coxless.protocol.notes import FINISHED, RAISED, REACHED
from coxless.protocol.text import decode_text
from coxless.protocol.values import Record

STILL = 2.0
"""A crew is called waiting when it has not moved on for so many seconds while somebody looked."""
QUIET = 5
"""A training loop that has not called the crew for so long (s), while others have, is what they wait for."""


def report_on(seen: Observation, store: str) -> Report:
    """Answer the questions about what was seen. `store`: its address, without a password."""
    report = None
    if SAVEPOINTS in seen.look.told:
        from coxless.cli.crew_status.savepoints import report_on_savepoints

        report = report_on_savepoints(seen, store)
    report = report or _report_on_crew(seen, store)
    return replace(report, spares=tuple(each.host for each, at in seen.spares.items() if at > seen.began))


def _report_on_crew(seen: Observation, store: str) -> Report:
    report = _plain_report(seen, store)
    causes = causes_of(seen.look, report.processes)
    report = replace(report, causes=causes)
    cause = _explanation(report)
    if cause is None:
        return report
    if report.state in ("empty", "lost"):
        return replace(report, summary=cause.text)
    reason = f"{f'iteration {report.iteration}' if report.iteration else 'founding'} cannot end: {cause.text}"
    ranks = () if cause.kind == "link_down" else cause.ranks
    waiting = Waiting(ranks, seen.waited, reason, (cause.advice,))
    state: State = "founding" if report.state == "founding" else "waiting"
    return replace(report, state=state, summary=reason, waiting=waiting, slowest=None)


def _explanation(report: Report) -> Cause | None:
    """The cause for which the crew stands still. Then those who are missing at the barrier only suffer from it."""
    for cause in report.causes:
        if cause.kind == "store_full" and report.state != "ended":
            return cause
        if report.state == "waiting" and report.waiting is not None:
            awaited = set(report.waiting.ranks)
            if cause.stalls or (cause.kind == "checkpoint" and awaited and awaited <= set(cause.ranks)):
                return cause
    return None


def _plain_report(seen: Observation, store: str) -> Report:
    look = seen.look
    if look.run is None:
        foreign = f", which holds {look.keys} keys of launchers or other programs" if look.keys else ""
        summary = f"no crew has used this store{foreign}: has the job begun, and is this the address of its store?"
        return Report(store, "empty", summary, seen.seconds, look.keys)
    if look.record is None:
        summary = (
            "the register is missing: the first rank is joining now, or the store was restarted and has lost its data; "
            "then the ranks restore it when they advance"
        )
        return Report(store, "lost", summary, seen.seconds, look.keys, look.run)
    processes = processes_of(seen)
    k = look.record.iteration
    state, summary, waiting = _state(seen, look.record, processes) if k else _founding(seen)
    remembered = [
        (note.first, process.iteration or k, note.failed)
        for process in processes
        if process.takes_part
        and (note := look.notes.get(process.rank)) is not None
        and note.member == f"{process.rank}.{process.incarnation}"
        and note.first
    ]
    first, last, failed = min(remembered, default=(None, None, None))
    position = look.told.get(FINISHED) or look.told.get(REACHED)
    return Report(
        store,
        state,
        summary,
        seen.seconds,
        look.keys,
        look.run,
        protocol=str(look.record).partition(" ")[0],
        iteration=k,
        rate=seen.rate,
        epoch=look.record.epoch,
        # What has failed since that heartbeat is not known.
        committed=None if first is None or last is None or failed is None else max(0, last - first - failed),
        failed=failed,
        counted_from=first,
        world_size=max((note.world_size for note in look.notes.values()), default=None),
        position=int(position) if position is not None and position.isdecimal() else None,
        processes=processes,
        waiting=waiting,
        slowest=slowest_of(seen),
        last_error=decode_text(look.told[RAISED]) if RAISED in look.told else None,
    )


def _founding(seen: Observation) -> tuple[State, str, Waiting | None]:
    look = seen.look
    present = sorted({signature.member.rank for signature in look.signatures})
    size = max((note.world_size for note in look.notes.values()), default=0)
    minimum = max((note.min_ranks for note in look.notes.values()), default=1)
    patience = max((note.join_timeout for note in look.notes.values()), default=0.0)
    absent = [rank for rank in range(size) if rank not in present]
    why = [
        f"rank {rank} (never joined{', and will not be started again' if rank in look.abandoned else ''})"
        for rank in absent
    ]
    reason = f"founding waits for {listed(why)}" if why else "founding: the first iteration is being decided"
    advice = ["See whether these ranks were started, and what they have printed."] if why else []
    if why and len(present) >= minimum:
        advice.append(f"After a join_timeout of {patience:g} s the crew begins with {ranks_named(present)}.")
    elif why:
        advice.append(f"min_ranks is {minimum}: the crew does not begin with {len(present)}.")
    return "founding", reason, Waiting(tuple(absent), seen.waited, reason, tuple(advice))


def _state(seen: Observation, record: Record, processes: tuple[Process, ...]) -> tuple[State, str, Waiting | None]:
    members = [process for process in processes if process.takes_part]
    k = record.iteration
    dead = [process.rank for process in members if process.heartbeat == "dead"]
    if all(process.heartbeat in ("dead", "left") for process in members):
        if not dead:
            return "ended", f"the crew has ended: every rank has left, and the last iteration was {k}", None
        how = "all have died" if len(dead) == len(members) else f"{ranks_named(dead)} died, and the others have left"
        return "ended", f"no rank is left at iteration {k}: {how}", None
    if seen.waited < STILL:
        failed = "" if record.committed or k == 1 else f"; the update of iteration {k - 1} has failed"
        return "running", f"the crew is in iteration {k}{failed}", None
    waiting = _at_the_barrier(seen, members, k) or _in_the_loop(seen, members, k)
    return "waiting", waiting.reason, waiting


def _at_the_barrier(seen: Observation, members: list[Process], k: int) -> Waiting | None:
    """What those who have arrived wait for; None if no member has. Others may be there, to join."""
    look = seen.look
    if not look.counted and not any(process.arrived for process in members):
        return None
    here = {member.rank for member in seen.arrived}
    absent = [process for process in members if process.arrived is False and process.rank not in here]
    minimum = max((note.min_ranks for note in look.notes.values()), default=1)
    gone = [process for process in absent if process.heartbeat in ("dead", "left")]
    if here and len(here) < minimum and len(gone) == len(absent):
        ranks = [process.rank for process in gone]
        reason = f"iteration {k + 1} waits for more ranks: {len(here)} present, min_ranks is {minimum}"
        coming = bool(gone) and all(process.restart == "pending" for process in gone)
        reason += f" ({ranks_named(ranks)} {'restarting' if coming else 'died or left'})" if ranks else ""
        return Waiting(tuple(ranks), seen.waited, reason, ("Start the ranks that are missing again.",) * (not coming))
    if absent:
        # The other absent ones may wait for these in a collective.
        absent = [p for p in absent if p.heartbeat != "beating" or (p.loop_quiet or 0) >= QUIET] or absent
        reason = f"iteration {k + 1} waits for {listed([f'rank {p.rank} ({_why(p)})' for p in absent])}"
        return Waiting(tuple(p.rank for p in absent), seen.waited, reason, _advice(seen, absent))
    there = max(len(here), look.counted)
    return Waiting((), seen.waited, f"{there} of {len(members)} ranks have arrived at the end of iteration {k}", ())


def _in_the_loop(seen: Observation, members: list[Process], k: int) -> Waiting:
    """What goes on when nobody has arrived: each rank computes, or waits for others in a collective."""
    gone = [process for process in members if process.heartbeat in ("dead", "left", "silent")]
    quiet = [process for process in members if process not in gone and (process.loop_quiet or 0) >= QUIET]
    if gone or 0 < len(quiet) < len(members):
        blamed = gone or quiet
        reason = (
            f"iteration {k} cannot end without {listed([f'rank {p.rank} ({_why(p)})' for p in blamed])}: "
            "the others wait for it in a collective, or compute"
        )
        return Waiting(tuple(p.rank for p in blamed), seen.waited, reason, _advice(seen, blamed))
    notes = [seen.look.notes.get(process.rank) for process in members]
    if notes and all(note is not None and note.waits for note in notes):
        away = sorted({process.rank for process in processes_of(seen)} - {process.rank for process in members})
        if away:
            reason = f"the ranks of iteration {k} wait for {ranks_named(away)} to come back"
            return Waiting(tuple(away), seen.waited, reason, ("They go on after the rejoin timeout at the latest.",))
    longest = max((process.loop_quiet or 0 for process in members), default=0)
    reason = f"all ranks are in the loop body of iteration {k}"
    if longest >= QUIET:
        reason += f", for {longest} s or more"
    places = sorted({process.loop_place for process in members if process.loop_place})
    if places:
        reason += f", at {listed(places)}"
    advice = ("If no step should take so long, see what a rank does: " + _look_into(members[0]),)
    return Waiting((), max(seen.waited, longest), reason, advice)


def _why(process: Process) -> str:
    """Why a rank is not there, in the words of the library's errors."""
    if process.heartbeat == "dead":
        return "marked dead"
    if process.heartbeat == "left":
        return "it has left"
    if process.heartbeat == "none":
        return "no heartbeat"
    if process.heartbeat == "silent":
        assert process.heartbeat_age is not None
        more = "" if process.heartbeat_age_is_exact else " or more"
        return f"silent for {process.heartbeat_age:.0f} s{more}"
    if process.loop_quiet:
        place = f": it is at {process.loop_place}" if process.loop_place else ""
        return f"it sends heartbeats, but its training loop has not called the crew for {process.loop_quiet} s{place}"
    return "it sends heartbeats, and has not arrived"


def _advice(seen: Observation, absent: list[Process]) -> tuple[str, ...]:
    """What to do about the ranks that are missing: a line for each cause."""
    advice = []
    silent = [process for process in absent if process.heartbeat in ("silent", "none")]
    hung = [process for process in absent if process.heartbeat == "beating"]
    if silent:
        timeout = max((note.heartbeat_timeout for note in seen.look.notes.values()), default=30.0)
        advice.append(
            f"{ranks_named([p.rank for p in silent])}: dead or frozen, or the network is gone. "
            f"After a heartbeat_timeout of {timeout:g} s the others go on without it."
        )
    if hung:
        advice.append(
            f"{ranks_named([p.rank for p in hung])}: a long step, or a hang. See where: {_look_into(hung[0])}"
        )
        advice.append(
            "DataParallel goes on without a rank whose loop hangs after its `timeout`; a loop of your own does with "
            "stall_timeout in coxless.join."
        )
    return tuple(advice)


def _look_into(process: Process) -> str:
    if process.pid is None:
        return f"py-spy dump --pid PID, on the machine of rank {process.rank}"
    return f"py-spy dump --pid {process.pid}, on {process.host}"
