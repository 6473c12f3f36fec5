"""The steps of Paxos. A call to a machine is one step, and one to the folder is a write and a read."""

from collections.abc import Iterator

from coxless_model.failover import elections
from coxless_model.failover.state import FOLDER, GONE, Acceptor, Job, Move, Proposal, Term, move


def steps(job: Job, who: int, missing: str) -> Iterator[Move]:
    """Those of a machine that runs or is leaving. The bound on the ballots is the caller's to keep."""
    position = (own := job.machines[who]).term.position
    for other in range(FOLDER if job.folder else 0, len(job.machines)):
        if (theirs := job.acceptor(other).term).position == position or not job.reaches(who, other):
            continue
        if theirs.position > position:
            yield _withdrawal(job, who, theirs, other) or move(who, "learn", job.teach(who, theirs), other)
        elif other == FOLDER:
            yield move(who, "record", job.teach(FOLDER, own.term))
    if own.proposal:
        asked = sorted(job.answering(who) - own.proposal.granted)
        yield from (_request(job, who, other, own.proposal, missing) for other in asked)
        if not asked:
            yield move(who, "give_up", job.change(who, proposal=None))
    elif elections.is_due(job, who) and (wanted := elections.wanted(job, who, missing)):
        ballot = max(job.acceptor(each).promised[0] for each in job.answering(who)) + 1, who
        for note, proposal in _proposals(job, Proposal(ballot, *wanted)):
            _, after = _request(job._replace(ballots=job.ballots - 1), who, who, proposal, missing)
            yield move(who, "force" if proposal.forced_by else "propose", after, proposal.value.voters, note)


def _withdrawal(job: Job, who: int, theirs: Term, sender: int, note: str = "") -> Move | None:
    """Without a folder, a machine that has accepted a forced term ends rather than join the part that it replaces."""
    term, _, _, value = job.acceptor(who)
    if job.folder or job.edition == 1 or value is None:
        return None
    if value.forced > term.forced == theirs.forced and theirs.number > term.number:
        gone = job.change(who, at=GONE, acceptor=Acceptor(job.ghost.chosen[0]), proposal=None)
        return move(who, "withdraw", gone, sender, note)
    return None


def _proposals(job: Job, proposal: Proposal) -> Iterator[tuple[str, Proposal]]:
    """The proposal, or a forced one with each outcome of its random increment. The note tells their actions apart."""
    if not proposal.forced_by:
        yield "", proposal
        return
    for higher, forced in enumerate(elections.fresh_numbers(job, proposal.value.forced)):
        note = f"below {higher} of the other forced terms" if higher else ""
        yield note, proposal._replace(value=proposal.value._replace(forced=forced), forced=forced)


def _request(job: Job, who: int, other: int, proposal: Proposal, missing: str) -> Move:
    term, ballot = job.machines[who].term, proposal.ballot
    reply = job.acceptor(other).knowing(term)
    told = proposal.value if proposal.accepting else term
    if withdrawal := _withdrawal(job, other, told, who, "at a request") or _withdrawal(
        job, who, reply.term, other, "at a reply"
    ):
        return withdrawal
    if other == FOLDER and proposal.written:
        return move(who, "read_folder", _heard(job, who, other, reply, proposal._replace(written=False), missing))
    if reply.term == term and other == FOLDER:  # it stores each request, and its readers take the highest
        reply = reply._replace(promised=max(reply.promised, ballot))
        if proposal.accepting and ballot > reply.accepted:
            reply = reply._replace(accepted=ballot, value=proposal.value)
    elif reply.term == term and (ballot >= reply.promised or missing == "keep_promises"):
        reply = (
            Acceptor(term, ballot, ballot, proposal.value) if proposal.accepting else reply._replace(promised=ballot)
        )
    job = job.with_acceptor(other, reply)
    if other == FOLDER:
        return move(who, "write_folder", job.change(who, proposal=proposal._replace(written=True)))
    return move(
        who, "accept" if proposal.accepting else "prepare", _heard(job, who, other, reply, proposal, missing), other
    )


def _heard(job: Job, who: int, other: int, reply: Acceptor, proposal: Proposal, missing: str) -> Job:
    term, granted = job.machines[who].term, proposal.granted | {other}
    if reply.term != term or reply.promised != proposal.ballot:
        return job.change(who, proposal=None).teach(who, reply.term)
    if not proposal.accepting and reply.value and reply.accepted > proposal.highest and missing != "adopt_accepted":
        value = reply.value
        if proposal.forced_by and value.forced == term.forced and job.edition > 1:
            value = value._replace(forced=proposal.forced)  # only a quorum may fill the position of that value
        proposal = proposal._replace(value=value, highest=reply.accepted)
    if not (proposal.forced_by <= granted if proposal.forced_by else elections.is_quorum(job, term, granted, missing)):
        return job.change(who, proposal=proposal._replace(granted=granted))
    if not proposal.accepting:
        return job.change(who, proposal=Proposal(proposal.ballot, proposal.value, proposal.forced_by, accepting=True))
    chosen = sorted(dict.fromkeys((*job.ghost.chosen, proposal.value)), key=lambda each: each.position)
    return job.teach(who, proposal.value).noting(chosen=tuple(chosen))
