"""The protocol phases by which a new, restarted or dropped rank joins the job (steps 1 to 6 of docs/protocol.md).

A new process takes the next number from its rank's counter: its *incarnation*. It then reads the latest decision, and
asks to be in the next one.

A dropped rank rejoins without reading that counter first. It stops only if it sees a newer incarnation of its rank in
the membership list or among the votes. So a newer process that died before it joined does not end the older one. Nobody
restores the counters after a store loss: a rank that joins takes a number above the one that it has seen.
"""

from coxless.errors import CorruptStoreError, SupersededError
from coxless.protocol import keys
from coxless.protocol.operations import Append, Steps, add, compare_set, read
from coxless.protocol.state import Phase, RankState
from coxless.protocol.values import Member, Signature, genesis, parse_counter, parse_members, parse_record


def take_incarnation(state: RankState) -> Steps[Phase]:
    """Number this process as the newest of its rank, by incrementing a counter in the store. Returns the next phase."""
    number = yield from add("take_incarnation", keys.incarnation(state.rank), 1)
    state.me = Member(state.rank, number, state.nonce)
    return Phase.CREATE_REGISTER


def create_register(state: RankState) -> Steps[Phase]:
    """Read the store key that holds the latest decision, creating it in a new job, and return the next phase."""
    text = yield from compare_set("create_register", keys.REGISTER, "", str(genesis(state.generation)))
    record = parse_record(text)
    if state.record.iteration == 0 and record.iteration > 0:  # after a reconnection: the record may list us
        state.news = record
        return Phase.LEARN
    state.start_barrier(record, None, member=False)
    return Phase.JOIN


def join(state: RankState) -> Steps[Phase]:
    """Read the current membership list, unless it is known, as the first step of joining. Returns the next phase.

    If the list has a newer process of this rank, `renew` takes a higher process number or raises SupersededError.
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
    """Restart joining from the latest decision, as the membership list of `epoch` is gone. Returns the next phase."""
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
    """Give this process a higher number (incarnation) than `rival`, another process of its rank that seems newer.

    Either `rival` really is newer, and this process has to end. Or it got its number before the store lost its
    counters. The rank's counter tells which: a newer process has moved it beyond our number.

    Raises:
        SupersededError: A newer process of this rank has started.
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
    """Ask to take part in the next iteration, and return the next phase.

    The rank appends its name to the barrier's `arrived` key, and then sets the attention bit, which makes the others
    read that key. With this order, a rank that sees the bit also finds the name.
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
    """Set the attention bit in the store, which makes all ranks read the votes before they decide the next iteration.

    Returns:
        None if the bit is set now, else the phase to go on with.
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
    """Handle an unexpected decision, `text`, from the store, and return the next phase.

    A later iteration than this rank's is kept in `state.news` for LEARN. Anything else leads to RECOVER.
    """
    record = parse_record(text)
    if record.iteration <= state.record.iteration:
        return Phase.RECOVER
    state.news = record
    return Phase.LEARN
