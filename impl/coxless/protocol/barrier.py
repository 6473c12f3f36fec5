"""The barrier that ends iteration k: arrival, the fast path's proposal, and entry to the slow path (steps 7 to 13)."""

from coxless.protocol import keys
from coxless.protocol.joining import parse_register, raise_attention
from coxless.protocol.operations import Append, Steps, barrier, compare_set, read, wait
from coxless.protocol.state import Phase, RankState
from coxless.protocol.values import Record, Signature, parse_record


def arrive(state: RankState) -> Steps[Phase]:
    """Arrive at the iteration's barrier and wait for the other members, for at most the patience.

    A rank whose step failed signs and raises attention before it is counted. So a member on the fast path either sees
    attention, or loses its compare_set and reads `arrived` before it proposes again.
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
    """Propose the next iteration with unchanged members (the fast path).

    All members race: one compare_set on the register wins, and the replies tell the others who won.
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
    """Wait, for at most the patience, for the key that says that the next iteration is decided.

    The winner of the decision sets that key. Joiners wait here, too.
    """
    woken = yield from wait("await_full", keys.full(state.record.iteration))
    return Phase.READ_REGISTER if woken else Phase.SIGN


def sign(state: RankState) -> Steps[Phase]:
    """Append this rank's name and vote to the barrier's `arrived` key, unless it has done so already.

    This begins the slow path when a member is missing: the barrier's count does not say who has arrived.
    """
    if not state.signed:
        state.signed = True
        yield Append("sign", keys.arrived(state.record.iteration), str(Signature(state.me, state.flag)))
    return Phase.READ_REGISTER


def read_register(state: RankState) -> Steps[Phase]:
    """Read the register to find out whether another rank has decided the next iteration meanwhile.

    This comes before reading `arrived`, so our proposal fails if a rank signs and raises attention after this read.
    """
    text = yield from read("read_register", keys.REGISTER)
    if text is None:
        return Phase.RECOVER
    record = parse_record(text)
    if record.same_decision(state.record):
        state.record = record
        return Phase.CLOSE
    return parse_register(state, text)
