"""Recordings of a job whose store has moved, while the old one may have lived on.

A process never returns to an earlier store, and two stores share nothing. So whatever overlapped in time could also
have happened one store after the other, with a store loss in between. The search looks for that order, and checks S1
to S8 in each store. What ties the stores together is checked here: no new store decides without an anchor, which is G1.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from coxless_model.spec.store import REGISTER
from coxless_model.spec.values import Member, Record, names
from coxless_traces import translation
from coxless_traces.recordings.ranks import FOREVER, Item, Recording

MOVE = "move_store"
"""The kind of a move among the store losses. Its result says whether the run leaves the move clause with it."""
GAP = 60_000_000_000
"""How far (ns) the stores are put apart: more than estimated times are off."""


class Untangled(NamedTuple):
    """A run whose times are shifted, so that each store begins after the one before it has ended."""

    recordings: list[Recording]
    seen_dead: list[int]
    moves: tuple[Item, ...]
    broken: tuple[str, ...]
    """The violations of G1."""


def untangled(recordings: list[Recording], seen_dead: list[int]) -> Untangled | None:
    """None if all processes have used one store. `seen_dead`: for each, when its supervisor saw it dead."""
    stores = _in_order(recordings)
    if len(stores) < 2:
        return None
    times = [time for one in recordings for item in (*one.main, *one.clean_up) for time in (item.begin, item.end)]
    times = [time for time in (*times, *seen_dead, *(one.begin for one in recordings)) if time not in (0, FOREVER)]
    first, span = min(times), max(times) - min(times) + GAP
    lines: list[list[tuple[Recording, Item]]] = [[] for _ in stores]
    shifted = []
    for one, dead in zip(recordings, seen_dead, strict=True):
        visits = _Visits([line for line, _, _ in one.stores], [stores.index(name) for _, name, _ in one.stores])
        for item in one.main:
            lines[visits.store_at(item.line)].append((one, item))
        last = visits.store_at(FOREVER)
        shifted.append((visits.shifted(one, span), dead if dead == FOREVER else dead + last * span))
    shifted.sort(key=lambda each: (each[0].first_moment, each[0].name))
    broken, beyond = [], set()
    for old in range(len(stores) - 1):
        for new, why in _without_a_live_anchor(lines, old):
            beyond |= set() if why else {new}
            broken += [why] if why else []
    moments = [first + number * span - GAP // 2 for number in range(len(stores))]
    moves = (Item("", 0, MOVE, MOVE, None, n in beyond, moments[n], moments[n]) for n in range(1, len(stores)))
    return Untangled([one for one, _ in shifted], [dead for _, dead in shifted], tuple(moves), tuple(broken))


def _in_order(recordings: list[Recording]) -> list[str]:
    """The names of the stores, by their first use. One that a process has left comes before the one that it went to."""
    visits = sorted((moment, name) for one in recordings for _, name, moment in one.stores)
    left = list(dict.fromkeys(name for _, name in visits))
    steps = {(old[1], new[1]) for one in recordings for old, new in pairwise(one.stores)}
    ordered = []
    while left:
        # If a process has gone back, no order fits, and the search fails at its line.
        ordered.append(next((new for new in left if not any((old, new) in steps for old in left)), left[0]))
        left.remove(ordered[-1])
    return ordered


class _Visits(NamedTuple):
    """The lines at which one process came to a store, and the numbers of those stores."""

    lines: list[int]
    stores: list[int]

    def store_at(self, line: int) -> int:
        return self.stores[max(bisect_right(self.lines, line) - 1, 0)] if self.stores else 0

    def shifted(self, one: Recording, span: int) -> Recording:
        # The operation that a move has broken ends in the new store, and so do the writes without a reply before it.
        ends = {
            old.end: self.store_at(new.line)
            for old, new in pairwise(item for item in one.main if item.op is not None)
            if self.store_at(old.line) != self.store_at(new.line) and old.kind == "broken"
        }

        def later(item: Item) -> Item:
            store = self.store_at(item.line)
            begin, sent = (each and each + store * span for each in (item.begin, item.sent))
            end = item.end if item.end in (0, FOREVER) else item.end + ends.get(item.end, store) * span
            return item._replace(begin=begin, sent=sent, end=end)

        main, clean_up = (tuple(map(later, each)) for each in (one.main, one.clean_up))
        return one._replace(begin=one.begin + self.store_at(0) * span, main=main, clean_up=clean_up)


def _without_a_live_anchor(lines: list[list[tuple[Recording, Item]]], old: int) -> Iterator[tuple[int, str]]:
    """Yield the next store that has decided, if no member of the last list of store `old` had signed in a newer one.

    With it comes the violation of G1, or "" if such a member had ended by then.
    """
    known = {record.lowered() for each in lines[: old + 1] for _, item in each if (record := _shown(item))}
    last = max(filter(None, (_shown(item) for _, item in lines[old])), key=lambda each: each.iteration, default=None)
    listed: set[Member] = set() if last is None else {*names(last.epoch.members)}
    signed: set[Member] = set()
    for new in range(old + 1, len(lines)) if listed else ():
        shown = [(record, item.end) for _, item in lines[new] if (record := _shown(item)) and record.iteration]
        decided = min(((each.iteration, end) for each, end in shown if each.lowered() not in known), default=None)
        for _, item in lines[new]:
            if item.name == "sign" and item.op is not None and (decided is None or item.op[1][1] < decided[0]):
                signed.add(item.op[2].member)
        if decided is None:
            continue
        if signed.isdisjoint(listed):
            who = {(member.rank, member.nonce) for member in listed}
            going = {(one.rank, one.nonce) for each in lines for one, item in each if item.begin > decided[1]}
            members = ", ".join(str(translation.member(member)) for member in sorted(listed))
            wrong = f"G1: a new store has decided iteration {decided[0]}, and all of {members} were still in an old one"
            yield new, wrong if who <= going else ""
        return


def _shown(item: Item) -> Record | None:
    """The record that a reply shows in the register."""
    if item.op is None or item.op[1] != REGISTER or not isinstance(item.result, Record):
        return None
    return item.result
