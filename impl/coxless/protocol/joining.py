"""Joining: take an incarnation, find or create the register, sign, raise attention (steps 1 to 6).

A rank that was left out joins without reading its incarnation counter first. It stops only if it sees a newer
incarnation of its rank in the list or among the signatures. So a newer process that died before it joined does not end
the older one. Nobody restores the counters after a store loss: a joiner takes a number above its rival's instead.
"""

from coxless.errors import CorruptStoreError, SupersededError
from coxless.protocol import keys
from coxless.protocol.operations import Append, Steps, add, compare_set, read
from coxless.protocol.state import Phase, RankState
from coxless.protocol.values import Member, Signature, genesis, parse_counter, parse_members, parse_record


def take_incarnation(state: RankState) -> Steps[Phase]:
    """Increment the rank's incarnation counter, which makes this process the newest of its rank."""
    number = yield from add("take_incarnation", keys.incarnation(state.rank), 1)
    state.me = Member(state.rank, number, state.nonce)
    return Phase.CREATE_REGISTER


def create_register(state: RankState) -> Steps[Phase]:
    """Create the register if it does not exist yet, and continue from the record that it holds."""
    text = yield from compare_set("create_register", keys.REGISTER, "", str(genesis(state.generation)))
    record = parse_record(text)
    if state.record.iteration == 0 and record.iteration > 0:  # after a reconnection: the record may list us
        state.news = record
        return Phase.LEARN
    state.start_barrier(record, None, member=False)
    return Phase.JOIN


def join(state: RankState) -> Steps[Phase]:
    """Prepare to join: read the present membership list, unless it is known already.

    If the list has a newer incarnation of this rank, `renew` takes a higher one or raises SupersededError.
    """
    if state.record.iteration == 0:
        state.members = ()
    elif state.members is None:
        epoch = state.record.epoch
        text = yield from read("read_members", keys.members(epoch))
        if text is None:
            return (yield from _start_again(state, epoch))
        state.members = parse_members(epoch, text)
    newer = next((member for member, _ in state.listed if member.replaces(state.me)), None)
    if newer is not None:
        yield from renew(state, newer)
    return Phase.SIGN_AS_JOINER


def _start_again(state: RankState, epoch: str) -> Steps[Phase]:
    """Read the register again when the epoch's membership list is missing: a newer epoch has replaced it."""
    text = yield from read("read_register", keys.REGISTER)
    if text is None:
        return Phase.CREATE_REGISTER
    record = parse_record(text)
    if record.epoch == epoch:
        raise CorruptStoreError(
            f"the store's key {keys.members(epoch)!r} is missing although the register names it: {text!r}"
        )
    state.start_barrier(record, None, member=False)  # nothing was written at a barrier that this rank did not reach
    return Phase.JOIN


def renew(state: RankState, rival: Member) -> Steps[None]:
    """Take an incarnation number above `rival`'s, or raise if a newer process of this rank has started.

    A newer incarnation than ours is listed, or has signed. Either it belongs to another process. Or it comes from
    before the store lost its counters, with a higher number, or with an equal number and a higher nonce. The counter
    tells: a newer process has moved it beyond our number.

    Raises:
        SupersededError: A newer process of this rank is alive.
    """
    key = keys.incarnation(state.rank)
    text = yield from read("check_incarnation", key)
    counter = 0 if text is None else parse_counter(key, text)
    if counter > state.me.number:
        raise superseded(state.me, rival)
    number = yield from add("renew_incarnation", key, rival.number - counter + 1)
    state.me = Member(state.rank, number, state.nonce)


def superseded(me: Member, newer: Member) -> SupersededError:
    """Build the error for the process `me`, which a newer process of the same rank has replaced."""
    return SupersededError(
        f"rank {me.rank}: incarnation {me.incarnation} (this process) was replaced by {newer.incarnation}, "
        "a newer process of the same rank: end this one"
    )


def sign_as_joiner(state: RankState) -> Steps[Phase]:
    """Ask to take part in the next iteration: sign at the barrier as a joiner, then raise attention.

    With this order, a rank that sees attention also finds the signature when it reads `arrived`.
    """
    k = state.record.iteration
    state.flag, state.signed = "j", True
    yield Append("sign", keys.arrived(k), str(Signature(state.me, "j")))
    if not state.record.attention:
        phase = yield from raise_attention(state)
        if phase is not None:
            return phase
    # Founding: read `arrived` at once, so that the last of world_size ranks closes without waiting for the patience.
    return Phase.CLOSE if k == 0 else Phase.AWAIT_FULL


def raise_attention(state: RankState) -> Steps[Phase | None]:
    """Set the attention bit in the register, so that this barrier can be closed only by the slow path.

    Returns:
        None when attention is raised, else the phase to go on with.
    """
    raised = state.record._replace(attention=True)
    expected, desired = state.record_text(), str(raised)
    text = yield from compare_set("raise_attention", keys.REGISTER, expected, desired)
    if text == desired:
        state.record = raised
        return None
    if text == expected:  # TCPStore returns what was expected when the key is missing: the store lost its data
        return Phase.RECOVER
    return parse_register(state, text)


def parse_register(state: RankState, text: str) -> Phase:
    """Parse an unexpected register value and return the next phase: LEARN for a later iteration, else RECOVER."""
    record = parse_record(text)
    if record.iteration <= state.record.iteration:
        return Phase.RECOVER
    state.news = record
    return Phase.LEARN
