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
    """Wait at the iteration's barrier for the other ranks, with a short timeout, and return the next phase.

    A rank whose step failed first appends its vote to the `arrived` key and sets the attention bit, which forces the
    others to read the votes. So each of them either sees that bit, or loses its compare_set and reads `arrived` before
    it proposes again.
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
    """Propose the next iteration with unchanged members (the fast path), and return the next phase.

    All members race with a compare-and-swap on one store key. One wins, and the replies tell the others who won.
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
    """Append this rank's name and vote to the barrier's `arrived` key, once, and return the next phase.

    This begins the slow path when a member is missing: the barrier's count does not say who has arrived.
    """
    if not state.signed:
        state.signed = True
        yield Append("sign", keys.arrived(state.record.iteration), str(Signature(state.me, state.flag)))
    return Phase.READ_REGISTER


def read_register(state: RankState) -> Steps[Phase]:
    """Read from the store whether another rank has decided the next iteration meanwhile. Returns the next phase.

    This read comes before that of the votes, so our proposal fails if a vote arrives later and sets the attention bit.
    """
    text = yield from read("read_register", keys.REGISTER)
    if text is None:
        return Phase.RECOVER
    record = parse_record(text)
    if record.same_decision(state.record):
        state.record = record
        return Phase.CLOSE
    return parse_register(state, text)
