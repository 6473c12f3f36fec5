"""Which term a machine proposes. Every timeout may have passed, so all sides try at once."""

from itertools import pairwise

from coxless_model.failover.state import FOLDER, RUNNING, Job, Term

_ROOM = 1 << 20
"""Between two values of `Term.forced`, for those that are drawn later."""


def is_quorum(job: Job, term: Term, acceptors: frozenset[int], missing: str = "") -> bool:
    size, here = len(term.voters), len(acceptors - {FOLDER})
    tiebreaker = next(filter(job.at_endpoint, (term.host, *term.voters)), term.host)
    wins = 2 * here > size or (2 * here == size and (tiebreaker in acceptors or missing == "break_ties"))
    if job.folder is None:
        return wins
    lone_is_barred = size >= 3 and job.least > 1
    if FOLDER in acceptors:
        return here > lone_is_barred
    return wins if missing == "ask_folder" else here >= size - lone_is_barred


def follows(job: Job, who: int) -> bool:
    """Whether this machine hears a host that stays. The first one resigns when a replacement has its name."""
    term = job.machines[who].term
    return job.hears_host(who) and not (job.edition > 1 and not term.generation and is_replaced(job, term.host))


def is_due(job: Job, who: int) -> bool:
    """Whether this machine surveys the acceptors, and has learnt all that they know."""
    own = job.machines[who]
    if own.at != RUNNING or own.proposal:
        return False
    if who == own.term.host and follows(job, who):
        has_cause = (job.crew(who), job.electorate(who)) != (own.term.crew, own.term.voters)
    else:
        has_cause = not own.is_spare and not follows(job, who)
    return has_cause and all(job.acceptor(each).term == own.term for each in job.answering(who))


def is_replaced(job: Job, who: int) -> bool:
    """Whether a new machine at the first store's address calls this one."""
    term = job.machines[who].term
    return any(
        own.replaces and own.term == term and each not in (who, *term.voters) and job.reaches(who, each)
        for each, own in enumerate(job.machines)
    )


def has_offer(job: Job, who: int) -> bool:
    """Whether any new machine calls this one."""
    term, first = job.machines[who].term, len(job.ghost.chosen[0].voters)
    return any(
        own.term == term and each not in (who, *term.voters) and job.reaches(who, each)
        for each, own in enumerate(job.machines[first:], first)
    )


def leases_expired(job: Job, term: Term) -> bool:
    return not any(job.machines[each].at == RUNNING and job.reaches(each, FOLDER) for each in term.voters)


def _may_take_over(job: Job, who: int) -> bool:
    """Whether a machine that was left out succeeds the voters of its term, none of which answers."""
    term = job.machines[who].term
    may_train = len(term.voters) >= job.least and not leases_expired(job, term)
    return job.reaches(who, FOLDER) and has_offer(job, who) and not may_train


def wanted(job: Job, who: int, missing: str = "") -> tuple[Term, frozenset[int]] | None:
    """The term, and those who force it if they are no quorum. None: the machine waits."""
    term, answering = job.machines[who].term, job.answering(who)
    value = term._replace(number=term.number + 1, parent=term)
    if who == term.host and follows(job, who):
        value = value._replace(voters=job.electorate(who), crew=job.crew(who))
        newcomers = [each for each in value.crew if each not in term.voters and (job.folder or job.at_endpoint(each))]
        replaced = len(value.crew) >= job.least and bool(newcomers)
    else:
        side = tuple(each for each in term.voters if each in answering and job.machines[each].at == RUNNING)
        side = tuple(each for each in side if not job.machines[each].is_spare)
        value = value._replace(host=who, voters=side or (who,), generation=term.generation + 1, crew=())
        if not side and _may_take_over(job, who) and missing != "take_over":
            return value._replace(forced=term.forced + 1), answering
        if who not in side or any(follows(job, each) for each in side):
            return None
        replaced = has_offer(job, who) if job.folder else is_replaced(job, who)
    if is_quorum(job, term, answering, missing):
        return value, frozenset()
    others = len({*term.voters} - answering)
    are_too_few = 2 * others == len(term.voters) and (others < job.least or missing == "others_too_few")
    if replaced and (FOLDER in answering if job.folder else are_too_few):
        return value._replace(forced=term.forced + 1), answering
    return None


def fresh_numbers(job: Job, least: int) -> list[int]:
    """Unused values for `Term.forced` from `least` on: one for each place among those in use, the highest first.

    The library draws a random one, of which only the order matters.
    """
    if job.edition == 1:
        return [least]
    proposals = [own.proposal for own in job.machines if own.proposal]
    accepted = [job.acceptor(who).value for who in range(FOLDER if job.folder else 0, len(job.machines))]
    terms = (*job.ghost.chosen, *filter(None, accepted), *(each.value for each in proposals))
    used = sorted({each.forced for each in terms} | {each.forced for each in proposals}, reverse=True)
    between = ((high + low) // 2 for high, low in pairwise(used) if high - low > 1)
    return [each for each in (used[0] + _ROOM, *between) if each >= least]
