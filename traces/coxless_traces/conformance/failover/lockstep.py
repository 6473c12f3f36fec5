"""Replays the model of store failover (the election of a new host for the store) on the library's `Voter` objects.

A real checkpoint folder is the *witness*, an additional Paxos acceptor. The trace says who reaches whom, when a timeout
has passed and which round a ballot has, so no store and no heartbeat runs.
"""

import math
import os
from contextlib import ExitStack, closing, suppress
from functools import lru_cache
from io import FileIO

from coxless.errors import CheckpointError
from coxless.launcher.failover import election
from coxless.launcher.failover.election import Propose, Role, Survey
from coxless.launcher.failover.paxos import Acceptor, Ballot, Phase, Proposal, Request
from coxless.launcher.failover.terms import WITNESS, Peer, Replacement, Roster, Term, with_spare
from coxless.launcher.failover.voter import Standing, Voter
from coxless.launcher.failover.witness import FOLDER, Witness
from coxless.storage.ownership import Owner, write_owner
from coxless_model.checker.system import Action, State
from coxless_model.failover import elections
from coxless_model.failover import state as model
from coxless_model.narration.values import contrast
from coxless_traces.conformance.network import Network
from coxless_traces.conformance.scratch import scratch_folder
from coxless_traces.savepoints.conformance.machine.lockstep import Mismatch

_RANKS = 2
"""Ranks per machine. More than one, so that a mix-up of machine and rank counts shows."""
_JOB = "job"


class FailoverLockstep:
    """Replays a model run on the library's code that elects a new host for a lost store, and compares each step.

    A step in which the library differs from the model raises Mismatch.
    """

    def __init__(self) -> None:
        self._opened, self._network = ExitStack(), Network()
        self._folder = self._opened.enter_context(scratch_folder())
        write_owner(self._folder, Owner(_JOB))
        self._witness, self._terms = Witness(self._folder), str(self._folder / FOLDER)
        self._voters: list[Voter] = []
        self._proposals: dict[int, Proposal] = {}
        self._first: Term
        self._last_read: tuple[dict[str, bytes], Acceptor] | None = None

    def step(self, before: State, action: Action, after: State) -> None:
        job, who = after.shared, action.rank
        other = action.result if isinstance(action.result, int) else model.FOLDER
        while len(self._voters) < len(job.machines):
            voter = Voter(_name(len(self._voters)), "127.0.0.1", self._folder, Standing, self._network.listen)
            if job.at_endpoint(len(self._voters)):
                voter.me = voter.me._replace(replaces=Replacement.SAME_ADDRESS)
            self._voters.append(self._opened.enter_context(closing(voter)))
        match action.name:
            case "start" | "start_with_spare":
                self._start(job)
            case "learn" if other == model.FOLDER:
                self._voters[who].call(WITNESS, Request(self._term(who)))
            case "learn" | "replace" | "add_spare":
                self._voters[who].adopt(self._voters[who].ask(self._voters[other].me).acceptor.term)
            case "record" | "checkpoint":
                self._fence(job, who)
            case "propose" | "force":
                own = job.machines[who]
                drawn = own.proposal.forced or own.proposal.value.forced
                self._propose(before.shared, who, nonce=max(drawn - own.term.forced, 1))
            case "prepare" | "accept":
                self._call(who, other)
            case "write_folder":
                self._witness.write(self._proposals[who].request)
            case "read_folder":
                self._voters[who].learn(reply := self._witness.read(self._proposals[who].term))
                self._heard(who, WITNESS, reply)
            case "withdraw":
                request = (
                    self._proposals[other].request if action.note == "at a request" else Request(self._term(other))
                )
                with suppress(ConnectionError):
                    self._voters[who].apply(request)
                _same(f"whether {_name(who)} ends", self._voters[who].dismissal is not None, True)
            case "give_up" | "crash":
                self._proposals.pop(who, None)
            case "commit":
                roster = _roster(job, job.crew(who))
                _same("the right to commit", all(self._term(each).admits(roster) for each in job.crew(who)), True)
        self._compare(job)

    def _start(self, job: model.Job) -> None:
        self._first = Term(_JOB, "", "", _name(0), self._electorate(job, 0), roster=_roster(job, job.crew(0)))
        for voter in self._voters:
            voter.adopt(self._first)

    def _electorate(self, job: model.Job, host: int) -> tuple[Peer, ...]:
        crew = tuple(self._voters[each].me._replace(ranks=_RANKS) for each in job.crew(host))
        return with_spare(crew, next((self._voters[each].me for each in job.spares(host)), None))

    def _term(self, who: int) -> Term:
        term = self._voters[who].term
        assert term is not None
        return term

    def _fence(self, job: model.Job, who: int) -> None:
        try:
            self._voters[who].fence()
        except CheckpointError:
            allowed = False
        else:
            allowed = True
        _same("the right to write a checkpoint", allowed, who in job.machines[who].term.voters)

    def _decide(self, job: model.Job, who: int, nonce: int = 1) -> Propose | None:
        def role(each: int) -> Role:
            if each == model.FOLDER or job.machines[each].at != model.RUNNING or job.machines[each].is_spare:
                return Role.BYSTANDER
            return Role.FOLLOWER if elections.follows(job, each) else Role.CANDIDATE

        survey = Survey(self._term(who), _name(who), {_name(each): role(each) for each in job.answering(who)}, math.inf)
        if who == job.machines[who].term.host and elections.follows(job, who):
            survey = survey._replace(crew=(_roster(job, job.crew(who)), self._electorate(job, who)))
        if elections.is_replaced(job, who):
            survey = survey._replace(replacement=Replacement.SAME_ADDRESS)
        survey = survey._replace(
            has_offer=elections.has_offer(job, who),
            leases_expired=elections.leases_expired(job, job.machines[who].term),
            own=self._voters[who].me._replace(ranks=_RANKS),
        )
        return step if isinstance(step := election.decide(survey._replace(nonce=nonce)), Propose) else None

    def _propose(self, job: model.Job, who: int, nonce: int) -> None:
        if (wanted := self._decide(job, who, nonce)) is None:
            raise Mismatch("the library waits, and the model proposes a term")
        round_ = max(self._acceptor(each).promised.round for each in job.answering(who)) + 1
        self._proposals[who] = Proposal(self._term(who), Ballot(round_, _name(who)), *wanted)
        self._call(who, who)

    def _call(self, who: int, other: int) -> None:
        self._heard(who, _name(other), self._voters[who].call(_name(other), self._proposals[who].request).acceptor)

    def _heard(self, who: int, acceptor: str, reply: Acceptor) -> None:
        self._proposals[who] = self._voters[who].count(self._proposals[who], acceptor, reply)

    def _acceptor(self, who: int) -> Acceptor:
        if who != model.FOLDER:
            return self._voters[who].apply(None)
        requests = _requests_in(self._terms)
        if self._last_read is None or self._last_read[0] != requests:  # parsing them takes longer than most steps
            self._last_read = requests, self._witness.read(self._first)
        return self._last_read[1]

    def _compare(self, job: model.Job) -> None:
        alive = [who for who, own in enumerate(job.machines) if own.at != model.GONE]
        for who in alive + [model.FOLDER] * (job.folder is not None):
            real, (term, promised, accepted, value) = self._acceptor(who), job.acceptor(who)
            _same(f"the term of {_name(who)}", _in_model_terms(real.term), _bare(term))
            votes = _ballot(real.promised), _ballot(real.accepted), _in_model_terms(real.value)
            _same(f"the vote of {_name(who)}", votes, (promised, accepted, _bare(value)))
        for who in alive:
            proposal, expected = self._proposals.get(who), job.machines[who].proposal
            if proposal and (proposal.phase is Phase.REJECTED or proposal.term != self._term(who)):
                proposal = None
            found = proposal and (proposal.phase is Phase.ACCEPTING, _in_model_terms(proposal.value))
            _same(f"the proposal of {_name(who)}", found, expected and (expected.accepting, _bare(expected.value)))
            if elections.is_due(job, who):
                proposes = self._decide(job, who) is not None
                _same(f"whether {_name(who)} proposes", proposes, elections.wanted(job, who) is not None)

    def close(self) -> None:
        self._opened.close()


def _requests_in(folder: str) -> dict[str, bytes]:
    """Return the contents of the JSON files (the recorded Paxos requests) in `folder`, by file name."""
    found = {}
    with suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in (each for each in entries if each.name.endswith(".json")):
            with FileIO(entry) as file:
                found[entry.name] = file.readall()
    return found


def _name(who: int) -> str:
    return WITNESS if who == model.FOLDER else f"machine{who:02d}"


def _number(name: str) -> int:
    return int(name.removeprefix("machine") or 0)


def _ballot(real: Ballot) -> model.Ballot:
    return real.round, _number(real.proposer)


def _roster(job: model.Job, crew: tuple[int, ...]) -> Roster:
    return Roster(" ".join(map(str, crew)), least=_RANKS * job.least, owner=_JOB * (job.folder is not None))


@lru_cache(maxsize=64)
def _in_model_terms(real: Term | None) -> model.Term | None:
    if real is None:
        return None
    voters = tuple(map(_number, real.members))
    return model.Term(
        _number(real.host), voters, *real.position, real.generation, tuple(map(int, real.roster.digest.split()))
    )


def _bare(term: model.Term | None) -> model.Term | None:
    return term and term._replace(parent=None)


def _same(what: str, real: object, expected: object) -> None:
    if real != expected:
        raise Mismatch(contrast(what, real, expected))
