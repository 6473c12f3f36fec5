"""The status that each rank sends at a rendezvous, and the plan that all ranks derive from those."""

from collections.abc import Sequence

from coxless.training.machine.state import Freshness, Kind, Need, Plan, State, Status, Verdict, Waiting

LAST_TO_COME = 1 << 62
"""The `since` that a rank with `State.overruled` reports, so that it counts as the last rank to have joined.

Its script has already left the loop, so any other rank decides where the loop ends.
"""


def awaited(state: State) -> frozenset[int]:
    """Return the absent ranks whose restart this rank has to wait for before it continues."""
    between_calls = state.waiting >= Waiting.BETWEEN_CALLS
    if between_calls and state.kind is Kind.CLOSE:
        return state.expected - state.ranks
    if state.need is Need.ROSTER or state.kind is Kind.SUM or (between_calls and (state.gap or state.overruled)):
        return (state.roster & state.expected) - state.ranks
    return frozenset()


def status(state: State) -> Status:
    """Return the status that this rank sends to the others at a rendezvous."""
    assert state.kind is not None
    return Status(
        rank=state.rank,
        freshness=state.freshness,
        since=LAST_TO_COME if state.overruled else state.since,
        call=state.call,
        kind=state.kind,
        total=state.total,
        position=state.position,
        gap=state.gap,
        stopped=state.stopped,
        reach=state.reach,
        floor=state.floor,
        waits=bool(awaited(state)),
        suspended=0 if state.need is None else state.reach,
        resumable=state.need is Need.ANYBODY or state.roster <= state.ranks,
        owns=state.owner == state.rank,
    )


def makes_other_call(row: Status, source: Status) -> bool:
    """Return whether the script of the rank with status `row` has diverged from that of `source`, which all follow.

    Scripts are compared by their sequence of trainer calls: loops, `evaluate`, `once`, `sum` and the exit. The result
    is True for another kind of call at the same place in it, and for a later call, since a script cannot go back. It is
    False for an earlier call: that rank catches up. It is also False if both are in loops and `row` has the current
    training state: a rank that has left the source's loop for a later one is put back into the source's.
    """
    goes_back = row.kind == Kind.LOOP and row.freshness == Freshness.CURRENT
    return row.call >= source.call and (row.kind != source.kind or (row.call > source.call and not goes_back))


def plan(rows: Sequence[Status]) -> Plan:
    """Return what the ranks do after a rendezvous, given the status of each. All ranks compute the same plan."""
    holders = [row for row in rows if row.freshness == Freshness.CURRENT]
    source = _source(rows, holders)
    peers = [row for row in holders if row.call >= source.call] or [source]
    gap = all(row.gap for row in peers)
    return Plan(
        _verdict(rows, source),
        source,
        first=min(rows, key=lambda row: (row.since, row.rank)).rank,
        gap=gap,
        overwrite=source.kind != Kind.LOOP or any(row.stopped for row in peers),
        juniors=len({row.since for row in rows}) > 1,
        uneven=len({source.position >= row.total for row in rows}) > 1,
    )


def _source(rows: Sequence[Status], holders: Sequence[Status]) -> Status:
    """Return the status of the rank whose training state and progress in the script the other ranks adopt.

    `rows` has the status of all participants, and `holders` of those with the job's current training state.
    """
    if not holders:
        return max(
            rows, key=lambda row: (row.freshness != Freshness.TORN, row.call, row.position, row.freshness, -row.rank)
        )
    # A `break` ends the loop for all ranks if a longest-serving holder (a senior) has executed it, and no other senior
    # has run past that `break`. A rank that joined later lacks the variables behind the condition, and a single senior
    # may break for a local reason.
    since = min(row.since for row in holders)
    seniors = [row for row in holders if row.since == since]
    ahead = max(seniors, key=lambda row: row.call)
    passed = [row for row in seniors if (row.position, row.reach) > (ahead.position, ahead.reach)]
    senior = min((ahead, *(passed if ahead.stopped else holders)), key=lambda row: row.call)
    return max((senior, *(row for row in holders if row.call == senior.call)), key=lambda row: row.suspended)


def _verdict(rows: Sequence[Status], source: Status) -> Verdict:
    too_old = source.kind != Kind.CLOSE and source.position < max(row.floor for row in rows)
    if source.freshness == Freshness.TORN or too_old:
        return Verdict.LOST
    if any(makes_other_call(row, source) for row in rows):
        return Verdict.SPLIT
    if any(row.call < source.call for row in rows):
        return Verdict.CATCH_UP
    if any(row.waits for row in rows):
        return Verdict.WAIT
    if source.suspended and not source.resumable:
        return Verdict.GIVE_UP
    return Verdict.GO
