"""The barrier at the end of each iteration: waiting for the other ranks, and proposing the next iteration.

If all arrive, they keep their membership list (the fast path). Otherwise `closing.py` decides (the slow path). These
are steps 7 to 13 of docs/protocol.md.
"""

from coxless.protocol import keys
from coxless.protocol.joining import parse_register, raise_attention
from coxless.protocol.operations import Append, Steps, barrier, compare_set, read, wait
from coxless.protocol.state import Phase, RankState
from coxless.protocol.values import Record, Signature, parse_record


def arrive(state: RankState) -> Steps[Phase]:
    """Wait at the iteration's barrier for the other ranks, with a short timeout, and return the next protocol phase.

    A rank whose step failed first writes its vote to the store, and sets a flag (`attention`) on the stored decision.
    The flag makes every rank read the votes: a compare-and-swap that proposes the next iteration without having seen
    the flag fails.
    """
    k = state.record.iteration
    if state.flag != "o":
        state.signed = True
        yield Append("sign", keys.arrived(k), str(Signature(state.me, state.flag)))
        if not state.record.attention:
            phase = yield from raise_attention(state)
            if phase is not None:
                return phase
    # Only members are counted, each identity once. So when the barrier lets us through, every member of k has arrived.
    state.full = yield from barrier("arrive", keys.count(k), len(state.listed))
    return Phase.PROPOSE_SAME_EPOCH if state.full else Phase.SIGN


def propose_same_epoch(state: RankState) -> Steps[Phase]:
    """Propose the next iteration with unchanged members, after all have reached the barrier.

    All members race with a compare-and-swap on one store key. One wins, and the replies tell the others who won.
    Returns the next protocol phase.
    """
    current = state.record
    if current.attention:
        return Phase.CLOSE
    epoch, k = state.epoch_text(), current.iteration + 1
    head = f"{epoch.before}{k}{epoch.after}"
    expected, desired = state.record_text(), head + epoch.me
    text = yield from compare_set("propose_same_epoch", keys.REGISTER, expected, desired)
    winner = epoch.members.get(text[len(head) :]) if text.startswith(head) else None
    if winner is not None:
        return state.decide(Record(current.generation, k, current.epoch, True, False, winner), state.listed, text)
    if text == expected:  # the key is missing: the store lost its data
        return Phase.RECOVER
    record = parse_record(text)
    if record.same_decision(current):  # attention was raised before this barrier was full
        state.record = record
        return Phase.CLOSE
    return parse_register(state, text)


def await_full(state: RankState) -> Steps[Phase]:
    """Wait, with a short timeout, until another rank has decided the next iteration. Returns the next phase.

    The rank whose proposal wins sets a key that ends this wait. Ranks that want to join wait here, too.
    """
    woken = yield from wait("await_full", keys.full(state.record.iteration))
    return Phase.READ_REGISTER if woken else Phase.SIGN


def sign(state: RankState) -> Steps[Phase]:
    """Append this process's ID and vote to the barrier's list of arrivals in the store, unless it has done so.

    The ranks need that list when a member is missing, since the barrier's counter does not say who has arrived. Returns
    the next protocol phase.
    """
    if not state.signed:
        state.signed = True
        yield Append("sign", keys.arrived(state.record.iteration), str(Signature(state.me, state.flag)))
    return Phase.READ_REGISTER


def read_register(state: RankState) -> Steps[Phase]:
    """Check in the store whether another rank has already decided the next iteration, and return the next phase.

    This must come before reading the votes. If a vote arrives later and sets the stored decision's `attention` flag,
    the value read here is then stale, so the compare-and-swap of a proposal that has missed the vote fails.
    """
    text = yield from read("read_register", keys.REGISTER)
    if text is None:
        return Phase.RECOVER
    record = parse_record(text)
    if record.same_decision(state.record):
        state.record = record
        return Phase.CLOSE
    return parse_register(state, text)
