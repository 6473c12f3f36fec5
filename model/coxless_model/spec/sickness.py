"""Models gray failures: a member is alive and reaches the store, but the others cannot train with it.

Its loop hangs, or the link between two ranks is cut. The answer to both is an *eviction*: a rank that waits at the
barrier suspects the member although it beats. So the steps in hardened.py know nothing of this file. It says when such
a suspicion happens, and what the sick member does meanwhile (docs/protocol.md, "Eviction").

The model has no clock. `hang` is the moment at which a loop has been quiet for the timeout, and `cut_link` that at
which the probes have shown a culprit. Before that, the member is only slow, or its step fails (`failed_votes`).
The *culprit* is the end of the link that gets the blame. The environment chooses either end: how the library finds it
is not in the model. The culprit *steps aside*: it writes its own eviction instead of voting. It then stays out, in
*quarantine*, until the link is back.

A member that has stepped aside may vote after all at any time. Fairness promises that only while the others cannot go
on without it, so L1 shows that the eviction itself lets them go on. S9 and L4 are checked only with a budget for a gray
failure.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from coxless_model.spec.ghost import Ghost, Violation
from coxless_model.spec.process import Process, Setting
from coxless_model.spec.values import Member, Perm, names, rename

EVICTED = "evicted"
"""The note in a trace when a rank treats a live member's heartbeat as stale, in order to evict that member."""
LINK_DOWN = "link down"
"""The note of a step that fails because of a cut link."""
EARLY = "early"
"""The note of a member that stops waiting for the others, although they could go on without it."""


class Cut(NamedTuple):
    """A broken network link between two ranks. `culprit` is the end that gets the blame and has to leave the job."""

    culprit: int
    other: int


class At(NamedTuple):
    """A member and an iteration number, such as the iteration in which that member was evicted."""

    member: Member
    iteration: int


class Sickness(NamedTuple):
    """The gray failures in a model state: hung members, cut network links, and the evictions that they have caused."""

    hung: tuple[Member, ...] = ()
    cuts: tuple[Cut, ...] = ()
    aside: tuple[Member, ...] = ()
    """The members that have evicted themselves and do not vote. If left out, they wait for their link to heal."""
    back: tuple[Member, ...] = ()
    """The members that had evicted themselves, and are now about to vote that their step failed."""
    reported: tuple[At, ...] = ()
    """The evictions in the store that a waiting rank has written about a hung member. Supervisors act on them."""
    declared: tuple[At, ...] = ()
    """The evictions in the store that members have written about themselves. Waiting ranks act on them."""
    blamed: tuple[At, ...] = ()
    """For each member blamed for a cut link, the first iteration that the link made fail. Only L4 reads it."""

    def idle(self, member: Member | None) -> bool:
        """Return whether the member's training loop stands still, because it hangs or has asked to be left out."""
        return member in self.hung or member in self.aside

    def blames(self, rank: int) -> bool:
        """Return whether the rank is the end of a cut network link that is held to be at fault."""
        return any(cut.culprit == rank for cut in self.cuts)

    def without(self, member: Member | None) -> Sickness:
        """Return a copy without the hangs, evictions and other entries of `member`, whose process has ended."""
        return Sickness(
            _minus(self.hung, member),
            self.cuts,
            _minus(self.aside, member),
            _minus(self.back, member),
            _not_of(self.reported, member),
            _not_of(self.declared, member),
            _not_of(self.blamed, member),
        )

    def renamed(self, perm: Perm) -> Sickness:
        cuts = sorted(Cut(perm[culprit], perm[other]) for culprit, other in self.cuts)
        found: Sickness = rename(self._replace(cuts=()), perm)
        return found._replace(cuts=tuple(cuts))


HEALTHY = Sickness()


class Event(NamedTuple):
    """A change in the health of a member or a network link, such as a hang, with the health state `after` it.

    It uses no store key of the protocol.
    """

    name: str
    after: Sickness
    cost: str = ""
    """The kind of fault that this event is, as a field of `Budgets`; empty if the event is no fault."""
    note: str = ""


def _plus(members: tuple[Member, ...], member: Member) -> tuple[Member, ...]:
    return tuple(sorted({*members, member}))


def _minus(members: tuple[Member, ...], member: Member | None) -> tuple[Member, ...]:
    return tuple(other for other in members if other != member)


def _not_of(entries: tuple[At, ...], member: Member | None) -> tuple[At, ...]:
    return tuple(entry for entry in entries if entry.member != member)


def _setting(entries: tuple[At, ...], entry: At) -> tuple[At, ...]:
    """Return the (member, iteration) pairs in `entries` with `entry` added, replacing any pair of the same member.

    Each rank has only one eviction key in the store.
    """
    return tuple(sorted((*_not_of(entries, entry.member), entry)))


def is_training(p: Process) -> bool:
    return p.member and p.at == "arrive"


def known_holders(p: Process) -> tuple[Member, ...]:
    """Return the members that hold the model state, according to the latest decision that the process knows.

    If the membership list is unchanged from an earlier iteration, every member has trained since, so all hold it.
    """
    assert p.record is not None
    return tuple(member for member, holds in p.members or () if holds or p.record.epoch.since < p.k)


# --- The waiter -------------------------------------------------------------------------------------------------------


def may_evict(p: Process) -> bool:
    """Return whether process `p` may evict hung or unreachable members without risking the last copy of the model.

    It may if it is a member, and either holds the model state itself or knows of no member that does.
    """
    return p.member and (p.flag != "j" or not known_holders(p))


def evicting(setting: Setting, sickness: Sickness, p: Process, member: Member) -> Sickness | None:
    """Return the health state, `sickness`, after process `p` evicts `member`, or None if `p` may not evict it.

    `member` is alive but missing at the barrier. It can be evicted if it hangs or has asked to be left out.
    """
    if not may_evict(p) and setting.guards("holder_evicts"):
        return None
    if member in sickness.hung and setting.guards("evict_hung"):
        return sickness._replace(reported=_setting(sickness.reported, At(member, p.k)))
    if At(member, p.k) in sickness.declared and setting.guards("evict_aside"):
        return sickness
    return None


# --- The sick member --------------------------------------------------------------------------------------------------


def cuts_within(sickness: Sickness, p: Process) -> tuple[Cut, ...]:
    """Return the cut network links between members of the process's current iteration.

    Any such link makes the training step fail on every rank.
    """
    ranks = {member.rank for member in names(p.members or ())}
    return tuple(cut for cut in sickness.cuts if cut.culprit in ranks and cut.other in ranks)


def must_fail(sickness: Sickness, p: Process) -> bool:
    """Return whether the process's training step has to fail.

    It has to if a network link between two members is cut, or if the process is back from asking to be left out.
    """
    return is_training(p) and (p.me in sickness.back or bool(cuts_within(sickness, p)))


def _is_culprit(sickness: Sickness, p: Process) -> bool:
    assert p.me is not None
    return p.me not in sickness.back and any(cut.culprit == p.me.rank for cut in cuts_within(sickness, p))


def abstains(setting: Setting, sickness: Sickness, p: Process) -> bool:
    """Return whether a training process does not report to the barrier for now.

    That is so if it hangs, has asked to be left out of the job, or is about to ask because its network link is cut.
    """
    return is_training(p) and (sickness.idle(p.me) or (_is_culprit(sickness, p) and setting.guards("step_aside")))


def _blaming(sickness: Sickness, p: Process) -> Sickness:
    assert p.me is not None
    if not _is_culprit(sickness, p) or any(entry.member == p.me for entry in sickness.blamed):
        return sickness
    return sickness._replace(blamed=_setting(sickness.blamed, At(p.me, p.k)))


def failed(sickness: Sickness, p: Process) -> Sickness:
    """Return the health state, `sickness`, after process `p` has reported a training step that was bound to fail.

    If `p` is blamed for a cut network link, the first iteration that failed is recorded. If `p` was back from asking to
    be left out, that entry is cleared.
    """
    return _blaming(sickness, p)._replace(back=_minus(sickness.back, p.me))


def entering(setting: Setting, sickness: Sickness, p: Process) -> Sickness:
    """Return the health state, `sickness`, as process `p` enters a new iteration: its earlier evictions expire."""
    reported = _not_of(sickness.reported, p.me) if setting.guards("void_eviction") else sickness.reported
    return sickness._replace(reported=reported, declared=_not_of(sickness.declared, p.me))


def member_events(
    setting: Setting, sickness: Sickness, ghost: Ghost, p: Process, alive: Callable[[Member], bool]
) -> Iterator[Event]:
    """Yield the health events that can happen to training process `p`: it hangs, asks to be left out, or resumes.

    `sickness` is the current health of all members and links, and `ghost` is the run's history.
    """
    assert p.me is not None
    if p.me in sickness.hung:
        yield Event("wake_up", sickness._replace(hung=_minus(sickness.hung, p.me)))
    elif p.me in sickness.aside:
        yield from _ends_of_waiting(setting, sickness, ghost, p, alive)
    elif p.me not in sickness.back:
        yield Event("hang", sickness._replace(hung=_plus(sickness.hung, p.me)), "hangs")
        aside = _blaming(sickness, p)._replace(
            aside=_plus(sickness.aside, p.me), declared=_setting(sickness.declared, At(p.me, p.k))
        )
        if not _is_culprit(sickness, p):
            yield Event("blame_itself", aside, "wrong_blames")
        elif setting.guards("step_aside"):
            yield Event("step_aside", aside)


def _ends_of_waiting(
    setting: Setting, sickness: Sickness, ghost: Ghost, p: Process, alive: Callable[[Member], bool]
) -> Iterator[Event]:
    assert p.me is not None
    back = sickness._replace(aside=_minus(sickness.aside, p.me), back=_plus(sickness.back, p.me))
    if ghost.decided > p.k:
        if not sickness.blames(p.me.rank) or not setting.guards("quarantine"):
            yield Event("end_quarantine", back)
    elif setting.guards("vote_after_all"):
        waiting = [each for each in ghost.arrivals if alive(each.member)]
        others_can = (
            At(p.me, p.k) in sickness.declared
            and len({each.member.rank for each in waiting}) >= setting.min_ranks
            and any(
                member in names(p.members or ()) and (flag != "j" or not known_holders(p)) for member, flag in waiting
            )
        )
        excused = back._replace(blamed=_not_of(sickness.blamed, p.me))
        yield Event("vote_after_all", excused, note=EARLY if others_can else "")


def may_be_killed(setting: Setting, sickness: Sickness, p: Process) -> bool:
    """Return whether the process's supervisor may kill it because it was evicted for a hang.

    The supervisor takes time to act, so the process may have woken meanwhile.
    """
    return p.record is not None and any(
        entry.member == p.me and (entry.iteration >= p.k or not setting.guards("void_eviction"))
        for entry in sickness.reported
    )


# --- The links --------------------------------------------------------------------------------------------------------


def link_events(setting: Setting, sickness: Sickness) -> Iterator[tuple[Cut, Event]]:
    """Yield (link, event) for each network link between two ranks that can be cut or healed now."""
    for culprit in range(setting.ranks):
        for other in range(setting.ranks):
            cut = Cut(culprit, other)
            if cut in sickness.cuts:
                healed = sickness._replace(cuts=tuple(each for each in sickness.cuts if each != cut))
                blamed = tuple(entry for entry in healed.blamed if healed.blames(entry.member.rank))
                yield cut, Event("heal_link", healed._replace(blamed=blamed))
            elif culprit != other and Cut(other, culprit) not in sickness.cuts:
                yield (
                    cut,
                    Event("cut_link", sickness._replace(cuts=tuple(sorted((*sickness.cuts, cut)))), "link_faults"),
                )


# --- What must not happen ---------------------------------------------------------------------------------------------


def failing_again(sickness: Sickness, p: Process) -> Iterator[Violation]:
    """Yield a violation of property L4 if a cut network link that failed an earlier iteration now fails that of `p`.

    The rank at fault should have been excluded after the first failure.
    """
    culprits = {cut.culprit for cut in cuts_within(sickness, p)}
    for member, iteration in sickness.blamed:
        if member.rank in culprits and iteration < p.k and member in names(p.members or ()):
            yield Violation("L4", f"the cut link of {{}} made iteration {iteration} fail, and now {p.k}", member)


def killing(ghost: Ghost, p: Process) -> Iterator[Violation]:
    """Yield a violation of property S9 if killing process `p` may destroy the last copy of the model state.

    `ghost`, the run's history, tells whether another process with a copy has arrived at the barrier.
    """
    assert p.me is not None
    another = any(each.member != p.me and each.flag != "j" for each in ghost.arrivals)
    if p.k == ghost.decided and p.me in known_holders(p) and not another:
        yield Violation("S9", "{} is killed, and no other holder of the model state has arrived", p.me)
