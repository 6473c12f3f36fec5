"""The slow path: agrees on the next iteration with a new membership list, after a rank has failed, joined or left.

To *close* a barrier is to decide from the votes that were cast at it. The *candidates* are the processes that the new
list would have: the newest voter of each rank. These are steps 14 to 18 of docs/protocol.md.
"""

from coxless.protocol import keys
from coxless.protocol.joining import parse_register, renew, superseded
from coxless.protocol.operations import Set, Steps, compare_set, join_timed_out, read, read_heartbeat
from coxless.protocol.state import Phase, RankState
from coxless.protocol.values import Flag, Listed, Member, Record, Signature, encode_members, epoch_of, parse_record

_WORST = "ofj"  # of a member that signed twice (after a reconnection) the worse flag counts


def close(state: RankState) -> Steps[Phase]:
    """Read the votes at the barrier and, if enough ranks have voted, propose the next iteration with those ranks.

    Returns the next phase.
    """
    current, k = state.record, state.record.iteration
    text = yield from read("read_arrived", keys.arrived(k))
    signatures = state.signatures_in(text or "")
    of_my_rank = signers_of(signatures).get(state.rank, [])
    newer = max((member for member in of_my_rank if member.replaces(state.me)), default=None)
    if newer is not None and state.is_member:
        raise superseded(state.me, newer)
    if newer is not None:  # as in joining.join: another process, or one from before the store lost its counters
        yield from renew(state, newer)
        return Phase.SIGN_AS_JOINER
    if not state.full and state.me not in of_my_rank:
        state.signed = False  # a late deletion removed it: sign again, or the others would wait for us without end
        return Phase.SIGN

    candidates = yield from _enough(state, signatures)
    if not candidates:
        return Phase.AWAIT_FULL

    listed = list_of(candidates)
    encoded = encode_members(listed)
    epoch = epoch_of(k + 1, encoded)
    proposal = Record(
        current.generation, k + 1, epoch, committed_by(state.listed, candidates), attention=False, winner=state.me
    )
    state.written[epoch] = listed
    yield Set("write_members", keys.members(epoch), encoded)
    expected, desired = str(current), str(proposal)
    text = yield from compare_set("propose_new_epoch", keys.REGISTER, expected, desired)
    if text == desired:
        return state.decide(proposal, listed, text)
    if text == expected:  # the key is missing: the store lost its data
        return Phase.RECOVER
    record = parse_record(text)
    if record.same_decision(current):  # attention was raised since we read: someone has signed, so read again
        state.record = record
        return Phase.CLOSE
    return parse_register(state, text)


def signers_of(signatures: tuple[Signature, ...]) -> dict[int, list[Member]]:
    """Return, for each rank, the processes that have cast these votes."""
    signers: dict[int, list[Member]] = {}
    for member, _ in signatures:
        signers.setdefault(member.rank, []).append(member)
    return signers


def members_of(signatures: tuple[Signature, ...]) -> tuple[Member, ...]:
    """Return the processes that have cast these votes, in the same order."""
    return tuple(member for member, _ in signatures)


def list_of(candidates: tuple[Signature, ...]) -> tuple[Listed, ...]:
    """Build a membership list with one entry for each vote: the voter, and whether it holds the model state.

    Every voter holds it, except one whose vote is "j" (joining).
    """
    return tuple(Listed(member, flag != "j") for member, flag in candidates)


def absent_of(members: tuple[Listed, ...], candidates: tuple[Signature, ...]) -> tuple[Member, ...]:
    """Return the `members` that have no vote among `candidates`, unless a newer process of their rank has one."""
    # Every rank runs this, so with a thousand ranks nothing here may compare all with all.
    newest = {member.rank: member for member, _ in candidates}
    return tuple(member for member, _ in members if member.rank not in newest or newest[member.rank] < member)


def candidates_of(signatures: tuple[Signature, ...], counted: tuple[Listed, ...]) -> tuple[Signature, ...]:
    """Return the members to propose for the next iteration: each rank's newest process with its vote, sorted by rank.

    Args:
        signatures: The votes that were written at this barrier.
        counted: The current members if the barrier's counter shows that all have arrived, else empty. Such a member
            is taken to have voted ok unless it has written a vote.
    """
    flags: dict[Member, Flag] = {member: "o" for member, _ in counted}
    signed: dict[Member, Flag] = {}
    for member, flag in signatures:
        if member not in signed or _WORST.index(flag) > _WORST.index(signed[member]):
            signed[member] = flag
    flags |= signed
    newest: dict[int, Member] = {}
    for member in flags:
        if member.rank not in newest or member > newest[member.rank]:
            newest[member.rank] = member
    return tuple(Signature(member, flags[member]) for _, member in sorted(newest.items()))


def committed_by(members: tuple[Listed, ...], candidates: tuple[Signature, ...]) -> bool:
    """Return whether the step's update is committed: at least one of `members` has voted, and all who did voted ok.

    `members` are the processes that ran the step. `candidates` are the votes of the processes that go on to the next
    iteration.
    """
    old = {member for member, _ in members}
    votes = [flag for member, flag in candidates if member in old]
    return bool(votes) and all(flag == "o" for flag in votes)


def _enough(state: RankState, signatures: tuple[Signature, ...]) -> Steps[tuple[Signature, ...]]:
    """Return the votes of the next iteration's members if it may be proposed now, or () if this rank has to wait.

    It may be proposed once `min_ranks` ranks have voted, and every missing member is suspected dead. The first
    iteration waits for all `world_size` ranks until the join timeout. Who is present and who is missing is recorded in
    `state`.
    """
    if state.record.iteration == 0:
        return (yield from _founders(state, signatures))
    candidates = candidates_of(signatures, state.listed if state.full else ())
    state.seen = members_of(candidates)
    enough = candidates if len(candidates) >= state.min_ranks else ()
    if state.full:
        state.missing = ()
        return enough
    state.missing = yield from unsuspected(absent_of(state.listed, candidates))
    return () if state.missing else enough


def unsuspected(absent: tuple[Member, ...]) -> Steps[tuple[Member, ...]]:
    """Read the heartbeats of the absent members, and return those that seem alive and must be waited for."""
    alive = []
    for member in absent:
        suspected = yield from read_heartbeat("read_heartbeat", member)
        if not suspected:
            alive.append(member)
    return tuple(alive)


def _founders(state: RankState, signatures: tuple[Signature, ...]) -> Steps[tuple[Signature, ...]]:
    """Return the join requests of the ranks that will run the job's first iteration, or () while there are too few.

    All `world_size` ranks are needed, or only `min_ranks` once the join timeout has passed. While some are missing,
    `state.seen` records who has asked to join.
    """
    # While hundreds of ranks start up, each of them calls this again and again. So nothing is computed as long as there
    # are too few signatures.
    candidates = candidates_of(signatures, ()) if len(signatures) >= state.world_size else ()
    if len(candidates) >= state.world_size:
        return candidates
    state.seen = members_of(signatures)
    timed_out = yield from join_timed_out("read_arrived")
    if not timed_out:
        return ()
    candidates = candidates_of(signatures, ())
    return candidates if len(candidates) >= state.min_ranks else ()
