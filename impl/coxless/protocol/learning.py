"""Handles a decision that another rank has made: this rank either takes part in it, or has to rejoin.

These are steps 19 and 20 of docs/protocol.md.
"""

from coxless.errors import CorruptStoreError
from coxless.protocol import keys
from coxless.protocol.operations import Steps, read
from coxless.protocol.state import Phase, RankState
from coxless.protocol.values import Listed, Member, parse_members, parse_record


def learn(state: RankState) -> Steps[Phase]:
    """Adopt a newer decision that another rank has made (`state.news`), and return the next phase.

    That is DECIDED if this rank takes part in the decided iteration, and JOIN if it was dropped or is not listed yet.
    """
    record, news = state.record, state.news
    if state.is_member and news.epoch == record.epoch and news.iteration == record.iteration + 1:
        members = state.listed
    elif news.epoch in state.written:
        members = state.written[news.epoch]
    else:
        text = yield from read("read_members", keys.members(news.epoch))
        if text is None:
            return (yield from _newer_still(state))
        members = parse_members(news.epoch, text)
    # A list of k+2 or later cannot rightly name us: nobody enters k+2 without having arrived at k+1 (property S4).
    if news.iteration == record.iteration + 1 and state.me in named_in(members):
        if not state.is_member and news.epoch == record.epoch:  # a joiner is only in lists that it has signed for
            return state.leave_behind(news, members)
        return state.decide(news, members)
    return state.leave_behind(news, members)


def named_in(members: tuple[Listed, ...]) -> frozenset[Member]:
    """Return the members of a membership list as a set."""
    return frozenset(member for member, _ in members)


def _newer_still(state: RankState) -> Steps[Phase]:
    """Read the store's latest decision again, because the membership list of the one just read is missing.

    Either a newer decision has replaced that list, and is saved in `state.news` to be adopted, or the store has lost
    its data. Returns the next protocol phase.
    """
    text = yield from read("read_register", keys.REGISTER)
    if text is None:
        return Phase.RECOVER
    record = parse_record(text)
    if record.epoch == state.news.epoch:
        raise CorruptStoreError(
            f"the store's key {keys.members(record.epoch)!r} is missing although the register names it: {text!r}"
        )
    if record.iteration <= state.record.iteration:
        return Phase.RECOVER
    state.news = record
    return Phase.LEARN
