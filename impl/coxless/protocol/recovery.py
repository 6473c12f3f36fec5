"""The protocol's recovery after the connection broke or the store lost its data (step 22 of docs/protocol.md).

A recovering rank never adds itself to the barrier's count, since it may be counted already. And a store that lost its
data may have lost somebody's failed vote. So the next iteration is decided on the slow path, which reads each rank's
vote by name.
"""

from coxless.protocol import keys
from coxless.protocol.joining import raise_attention
from coxless.protocol.operations import Append, Set, Steps, compare_set, read
from coxless.protocol.state import NOBODY, NOTHING, Phase, RankState
from coxless.protocol.values import Signature, encode_members, parse_record


def recover(state: RankState) -> Steps[Phase]:
    """Resume the protocol after a broken connection to the store, and return the next phase.

    If the store has lost its data, this writes back the last agreed iteration that this rank knows, and its members.
    """
    if state.me is NOBODY:
        return Phase.TAKE_INCARNATION
    if state.record is NOTHING:
        return Phase.CREATE_REGISTER
    state.full, state.signed, state.news = False, False, NOTHING
    text = yield from read("read_register", keys.REGISTER)
    while True:
        found = None if text is None else parse_record(text)
        if found is not None and found.iteration >= state.record.iteration:
            if found.same_decision(state.record):
                state.record = found
                return (yield from _rejoin_barrier(state))
            if found.iteration == state.record.iteration:
                return state.leave_behind(found, None)
            if state.members is None:  # this rank has not signed yet, so nobody can have listed it
                state.start_barrier(found, None, member=False)
                return Phase.JOIN
            state.news = found
            return Phase.LEARN
        # Missing, or older than what this rank knows: the store lost its data. Restore the list, then the record.
        if state.record.iteration == 0 or state.members is None:
            return Phase.CREATE_REGISTER
        decided = state.record._replace(attention=False)
        state.written[decided.epoch] = state.listed  # garbage, if the register turns out to have moved on already
        yield Set("restore_members", keys.members(decided.epoch), encode_members(state.listed))
        expected = text or ""
        text = yield from compare_set("restore_register", keys.REGISTER, expected, str(decided))
        if text == expected:
            text = None


def _rejoin_barrier(state: RankState) -> Steps[Phase]:
    if not state.is_member:
        return Phase.JOIN
    if state.flag != "o":
        state.signed = True
        yield Append("sign", keys.arrived(state.record.iteration), str(Signature(state.me, state.flag)))
        if not state.record.attention:
            phase = yield from raise_attention(state)
            if phase is not None:
                return phase
    return Phase.SIGN
