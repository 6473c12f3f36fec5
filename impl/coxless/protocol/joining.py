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
    """Begin to join the job: read the current membership list from the store, unless it is known already.

    Raises SupersededError if the list has a newer process of this rank. If that process only seems newer, because the
    store has lost its counters, this process takes a higher start number instead. Returns the next protocol phase.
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
    """Begin to join again from the store's latest decision, because the membership list that this rank needs is gone.

    `epoch` is the ID of the missing list. Raises CorruptStoreError if the latest decision still refers to it. Returns
    the next protocol phase.
    """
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
    """Give this process a higher start number than `rival`, a process of the same rank that seems to be newer.

    Each process takes its start number from its rank's counter in the store. If that counter has not passed this
    process's number, `rival` is an old process, numbered before the store lost its data. A process that has found
    that out does not give way until it has its new number: if a reply is lost, it has raised the counter itself.

    Raises:
        SupersededError: The counter has passed this process's number, so a newer process really has started.
    """
    key = keys.incarnation(state.rank)
    text = yield from read("check_incarnation", key)
    counter = 0 if text is None else parse_counter(key, text)
    if counter > state.me.number and not state.renewing:
        raise superseded(state.me, rival)
    state.renewing = True
    number = yield from add("renew_incarnation", key, max(rival.number - counter + 1, 1))
    state.me = Member(state.rank, number, state.nonce)
    state.renewing = False


def superseded(me: Member, newer: Member) -> SupersededError:
    """Build the error for the process `me`, which a newer process of the same rank has replaced."""
    return SupersededError(
        f"rank {me.rank}: incarnation {me.incarnation} (this process) was replaced by {newer.incarnation}, "
        "a newer process of the same rank: end this one"
    )


def sign_as_joiner(state: RankState) -> Steps[Phase]:
    """Ask to take part in the next iteration, and return the next protocol phase.

    The rank appends its ID to the barrier's list of arrivals in the store. Then it sets a flag (`attention`) that makes
    the other ranks read that list. In this order, a rank that sees the flag also finds the ID.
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
    """Set the stored decision's `attention` flag, which makes all ranks read the votes before the next iteration.

    Returns:
        None if the flag is set now. If the store holds another decision or none, the protocol phase that handles that.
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
    """Choose the next protocol phase when the store holds another decision (`text`) than this rank expected.

    A decision on a later iteration is saved in `state.news`, for the phase LEARN to adopt. Any other means that the
    store has lost data, and leads to the phase RECOVER.
    """
    record = parse_record(text)
    if record.iteration <= state.record.iteration:
        return Phase.RECOVER
    state.news = record
    return Phase.LEARN
