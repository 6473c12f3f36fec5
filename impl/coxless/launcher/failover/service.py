"""A launcher's part in the failover: it watches the host of the store, or is that host."""

import logging
import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import NamedTuple

from coxless.errors import CheckpointError
from coxless.launcher.auth_token import AuthToken, NotAdmittedError, TokenMismatchError
from coxless.launcher.failover import board, discovery
from coxless.launcher.failover.access import Access, is_store_of
from coxless.launcher.failover.admissions import Admissions
from coxless.launcher.failover.board import STORE_ERRORS, Application, Beat, Board, Founder, Offer
from coxless.launcher.failover.candidate import Candidate
from coxless.launcher.failover.election import Role, Survey
from coxless.launcher.failover.finder import Finder
from coxless.launcher.failover.paxos import Request
from coxless.launcher.failover.permit_issuer import PermitIssuer
from coxless.launcher.failover.slowness import Slowness
from coxless.launcher.failover.terms import JobView, Peer, Replacement, Roster, Term
from coxless.launcher.failover.voter import CALL_TIMEOUT, Standing, Voter
from coxless.launcher.identity import Identity, Line, identity_of, refusal
from coxless.launcher.peers import within
from coxless.launcher.wire import Wire, greet
from coxless.protocol.text import printable
from coxless.runtime.permit_gate import APPLICATION
from coxless.storage.files import Place
from coxless.stores.address import TcpAddress
from coxless.stores.blocking_calls import start_in_torch

logger = logging.getLogger(__name__)

_TICK, _QUICK_TICK = 0.25, 0.02
"""Seconds between two rounds of a thread: usually, and while a term is due."""
_LONGEST_GAP = 1.0
"""No more (s) of the time between two rounds counts as the host's silence: this process may have been frozen."""
_FOR_CALLERS = 1.5
"""Seconds for which a launcher at the endpoint waits to hear of a job that has moved away from there."""
_HAND_OVER = 10.0
"""Seconds for which a launcher that leaves stays to vote on the next term."""
_MEASURE_EVERY = 10.0
"""Seconds between two timed lookups, while the store or the name server is slow."""
_EARLY_VOTERS = 16
"""In a large job only so many survey the others at first. Their number doubles four times in each timeout."""


class Options(NamedTuple):
    """What a launcher was started with."""

    token: str
    endpoint: TcpAddress
    address: str
    """The IP address at which the other launchers reach this one."""
    timeout: float
    """The heartbeat timeout, in seconds."""
    folder: Place | None = None
    run: str = ""
    line: Line = ()
    auth_token: AuthToken | None = None


class Failover:
    """Its threads run from its construction until `close`."""

    def __init__(self, options: Options, say: Callable[[str], None]) -> None:
        """Raises OSError if it cannot listen."""
        self.job_view: JobView | None = None
        """None while this launcher is not in the crew."""
        self.has_arrived = False
        """Whether this launcher has reached a store, and looks for no other job."""
        self.is_spare = False
        self.has_trained = False
        """From then on it stays with its job, whoever comes to the endpoint."""
        self.identity: Identity | None = None
        """What the lines of the job have in common, as a spare has read it."""
        listen = partial(Wire, token=options.auth_token, run=options.run)
        self.voter = Voter(options.token, options.address, options.folder, self._standing, listen)
        self._options, self._say = options, say
        self.slowness = Slowness(options.timeout)
        self.access = Access(lambda: self.voter.term, self.slowness)
        self._candidate = Candidate(self.voter)
        self._read_folder_at = -math.inf
        self._stranger = ""
        """The other job that was last seen at the endpoint."""
        self._admissions = Admissions(options.timeout)
        self.fencing = PermitIssuer(options.timeout)
        self.has_ranks_on_the_protocol = False
        self._finder = Finder(self.voter, options.endpoint, options.run, options.line, self._refused)
        self._first_store, self._own_store = str(options.endpoint), ""
        self._founding: Term | None = None
        """The first term of a new job, if this launcher runs the store at the endpoint."""
        self._founded_at, self._searched = -math.inf, threading.Event()
        self._is_leaving = self._has_ended = self._was_member = False
        self._beat: tuple[tuple[str, int], Beat] | None = None
        """The host's latest, with its store."""
        self._silence, self._looks, self._thawed_at = 0.0, 0, -math.inf
        self._crew: tuple[Term, Roster, tuple[Peer, ...]] | None = None
        """On the host: a crew that has applied for the successor of this term."""
        self._closed = threading.Event()
        where = TcpAddress(options.address, options.endpoint.port)
        answer = partial(discovery.answer_until, self._closed, where, self._directions)
        for run in (self._watch_store, self._elect, self._watch_endpoint, self._await_applications):
            start_in_torch(partial(self._guarded, run), "coxless-failover")
        for may_hang in (self._search, self._watch_folder, self._watch_names, answer):
            threading.Thread(target=may_hang, name="coxless-discovery", daemon=True).start()

    def _guarded(self, run: Callable[[], None]) -> None:
        """The crew waits for these threads, so none may end of a fault, such as a lack of descriptors."""
        while not self._closed.is_set():
            try:
                run()
            except Exception:
                logger.exception("the store's failover has failed, and begins again")
                self._looks += 1
                self._closed.wait(self._options.timeout / 4)

    def store_of(self, term: Term | None) -> str:
        """The address of a term's store. Machines may know the first one by different names."""
        return term.store if term is not None and term.generation else self._first_store

    @property
    def store(self) -> str:
        """The address of the job's store."""
        return self.store_of(self.voter.term)

    @property
    def is_host(self) -> bool:
        """Whether this launcher runs that store."""
        return (term := self.voter.term) is not None and term.host == self._options.token

    @property
    def is_displaced(self) -> bool:
        """Whether this launcher has asked for a node rank in a store that is not that of a running job."""
        return self.access.is_barred

    @property
    def last_members(self) -> tuple[str, ...] | None:
        """The tokens of the voters, if this launcher has left a crew. Its store admits no others then."""
        term = self.voter.term
        return term.members if term is not None and self._was_member and self.job_view is None else None

    @property
    def obstacle(self) -> str:
        """Why the job cannot choose the term that it waits for; "" if nothing is known to prevent it."""
        beat = self._host_beat()
        return printable(self._own_obstacle() or (beat.obstacle if beat and self._hears_host() else ""))

    def _own_obstacle(self) -> str:
        return self._candidate.obstacle or (self.fencing.obstacle if self.is_host else "")

    def found(self, store: str, own: str) -> None:
        """This launcher has started a store at the endpoint. It begins a new job, unless it hears of a running one.

        Args:
            store: The address for this machine's ranks.
            own: One that leads to this machine even after the endpoint's name has gone to a replacement.
        """
        self._own_store = own
        me, endpoint = self.voter.me, self._options.endpoint
        public = str(TcpAddress(me.address, endpoint.port) if endpoint.is_local else endpoint)
        self._first_store, self._founded_at = store, time.monotonic()
        self._founding = Term(me.member, public, public, me.member, (me,))
        with self.voter.changed:
            self._adopt(self.voter.term or self._founding)

    def finds_job(self) -> bool:
        """Whether the endpoint or the checkpoint folder leads to a running job. It waits a moment for their answers."""
        self._searched.wait(4 * _FOR_CALLERS)
        self._check_admitted()
        return self.voter.term is not None

    def arrive(self) -> str:
        """Wait a moment for news of the job. Returns why `store` cannot be used yet; "" if it may be tried."""
        if self.is_displaced:
            self.job_view, self.has_arrived, self.has_trained, self.is_spare = None, False, False, False
            self.voter.me = self.voter.me._replace(first_rank=0, ranks=0, nonce="")
            self.fencing.seat, self.has_ranks_on_the_protocol = self.fencing.seat._replace(node=None), False
            self.access.is_barred = self._is_leaving = self._has_ended = self._was_member = False
        self.has_arrived &= self.is_spare  # a launcher without a place is not bound to a job that has ended
        self._closed.wait(max(0.0, self._founded_at + _FOR_CALLERS - time.monotonic()))
        self._searched.wait(max(0.0, self._founded_at + 4 * _FOR_CALLERS - time.monotonic()))
        looks = self._looks
        while self._looks < looks + 2 and not self._closed.wait(_QUICK_TICK):
            self.wake()
        self._check_admitted()
        if self.voter.term is not None and not self.is_host and not (self._host_beat() and self._hears_host()):
            return "the job has lost its store, and its machines have not chosen another one: see their logs"
        return ""

    def _check_admitted(self) -> None:
        if isinstance(self.voter.dismissal, NotAdmittedError):
            raise self.voter.dismissal

    def _refused(self, error: TokenMismatchError) -> None:
        """A job has another token. That ends a newcomer, and never a member or a spare."""
        if self.voter.term in (None, self._founding) and not self.has_trained:
            self.voter.dismissal = NotAdmittedError(error)

    def _has_other_token(self, term: Term) -> bool:
        """Challenge the host of a job that a store names. If that is lost, calls to the other voters will tell."""
        try:
            greet(term.peer(term.host), self._options.auth_token, within(CALL_TIMEOUT))
        except TokenMismatchError as error:
            self._refused(error)
            return True
        except OSError as error:
            logger.debug("the host of the store does not answer a challenge: %s", error)
        return False

    @property
    def refusal(self) -> str:
        """See `Finder.refusal`."""
        return self._finder.refusal

    def wake(self) -> None:
        """Let the threads act on a change at once."""
        with self.voter.changed:
            self.voter.changed.notify_all()

    def pause(self, seconds: float) -> bool:
        """Wait for a change, or so long. Returns whether to go on."""
        began = time.monotonic()
        with self.voter.changed:
            if not self._closed.is_set():
                self.voter.changed.wait(seconds)
        if time.monotonic() - began > self._options.timeout:  # each thread looks, since one may freeze in a ballot
            self._thawed_at = time.monotonic()
        return not self._closed.is_set()

    def leave(self, *, job_goes_on: bool) -> None:
        """This launcher has left the crew. If it is the host and the job goes on, the others move the store."""
        with self.voter.changed:
            self._was_member |= self.job_view is not None
            self.job_view, self._is_leaving, self._has_ended = None, job_goes_on, not job_goes_on
            self.wake()

    def hand_over(self, cancelled: Callable[[], bool]) -> None:
        """Vote until there is a term without this launcher, or nobody is left to choose one."""
        if self._has_ended:
            return
        self.leave(job_goes_on=True)
        deadline = time.monotonic() + _HAND_OVER
        while time.monotonic() < deadline and not cancelled():
            term, poll = self.voter.term, self._candidate.poll
            if term is None or self._options.token not in term.members or not term.voters[1:]:
                return
            if poll is not None and poll.is_deserted:
                return
            self.pause(_QUICK_TICK)

    def close(self) -> None:
        """End the threads, and a store that has moved here."""
        self._closed.set()
        self.wake()
        self.voter.close()

    def _host_beat(self) -> Beat | None:
        term, latest = self.voter.term, self._beat
        return latest[1] if term and latest and latest[0] == term.server else None

    def _has_resigned(self) -> bool:
        beat = self._host_beat()
        return beat is not None and beat.resigned

    def _hears_host(self) -> bool:
        return self._overdue() < -0.5 and not self._has_resigned()

    def _overdue(self) -> float:
        """In heartbeat timeouts. The others wait for as long as the host says that it hears its store."""
        return (self._silence - (self.slowness.for_host if self.is_host else 0.0)) / self._options.timeout - 1

    def _standing(self) -> Standing:
        if (job_view := self.job_view) is None:
            return Standing()
        return Standing(Role.FOLLOWER if self._hears_host() else Role.CANDIDATE, self._options.run, job_view.identity)

    def _directions(self) -> discovery.Directions | None:
        term = self.voter.term
        if term is None or self.job_view is None:
            return None
        me = self.voter.me if self._options.auth_token is None else discovery.without_secret(self.voter.me)
        return discovery.Directions(term.store, me, self.obstacle[: discovery.LONGEST_OBSTACLE])

    def _adopt(self, term: Term | None) -> None:
        if self.has_arrived and term and (own := self.voter.term) and own.job != term.job and term.number:
            self.access.is_barred = True
        left, founding = self.voter.term, self._founding
        if founding and left and left.number and term and left.job == founding.job != term.job:
            self._founding = founding._replace(job=os.urandom(8).hex())  # its terms must not be chosen again
        self.voter.adopt(term)
        if term is not None and self._founding is not None:
            has_ended = term.peer(term.tiebreaker).process.is_alive() is False
            replaces = Replacement.SAME_HOST if has_ended else Replacement.SAME_ADDRESS
            self.voter.me = self.voter.me._replace(replaces=replaces)

    # --- The thread on the job's store

    def _watch_store(self) -> None:
        present = Board(self.store, self.access.look_into)
        while self.pause(self._interval()):
            term = self.voter.term
            present = self._board_at(self._address_of(term), present)
            with suppress(*STORE_ERRORS):
                if term is not None and term.host == self._options.token:
                    self._publish(present, term)
                if (beat := present.get(Beat, board.BEAT)) is not None:
                    self._hear(present, term, beat)
                if term is not None and beat is not None and is_store_of(term, beat):
                    self._stand_in_for_the_ranks(present, term)
                    self._apply(present, term)
                    admits = term.host == self._options.token and not self._may_find_a_job()
                    admissions = self.fencing if self.has_ranks_on_the_protocol else self._admissions
                    self._crew = admissions.due(present, term) if admits else None
            self._looks += 1
        present.close()

    def _stand_in_for_the_ranks(self, store: Board, term: Term) -> None:
        """If the ranks run the protocol, become a member, and report ended ranks and our own leave to the store."""
        me = self.voter.me
        if self.has_ranks_on_the_protocol or (self._may_stand_in() and self.fencing.is_wanted(store, term, me)):
            self._become_member(term)
            self.fencing.mark_the_dead(store, term)
            if self._is_leaving and self._options.token in term.members:
                store.put(board.LEAVER, self.voter.me)

    def _may_stand_in(self) -> bool:
        """Whether this launcher may be a member on its ranks' behalf: it is already, or is in no crew and stays."""
        return self.has_ranks_on_the_protocol or (self.job_view is None and not self._is_leaving)

    def _become_member(self, term: Term) -> None:
        """In a job on the protocol, be a member without a crew of launchers."""
        has_begun = bool(term.roster.fence and term.roster.fence.lists)
        with self.voter.changed:
            self.has_ranks_on_the_protocol = True
            self.has_trained |= has_begun and self._options.token in term.members
            self.voter.me = self.fencing.seated(self.voter.me)
            if not self._is_leaving:
                self.job_view = JobView(identity=identity_of([self._options.line]), has_state=has_begun)

    def _await_applications(self) -> None:
        """On the host: wake the other threads as soon as the ranks ask for a permit, since they wait for it."""
        own = Board("", self.access.look_into)
        while not self._closed.wait(_QUICK_TICK / 4 if self.is_host and self.has_ranks_on_the_protocol else _TICK):
            if self.is_host and self.has_ranks_on_the_protocol:
                own = self._board_at(self._address_of(self.voter.term), own)
                with suppress(*STORE_ERRORS):
                    if own.connection.wait(APPLICATION, timedelta(seconds=_TICK)):
                        self.wake()
        own.close()

    def _address_of(self, term: Term | None) -> str:
        return term.store if term and term.generation else self._own_store or self._first_store

    def _board_at(self, address: str, before: Board) -> Board:
        if before.address == address:
            return before
        before.close()
        return Board(address, self.access.look_into)

    def _may_find_a_job(self) -> bool:
        """Whether a founder's first search still runs. After its first crew it could not follow what that finds."""
        return not self._searched.is_set() and time.monotonic() < self._founded_at + 4 * _FOR_CALLERS

    def _interval(self) -> float:
        """Seconds between two looks, so that a large job does not load its store."""
        size = len(term.voters) if (term := self.voter.term) and not self.is_host else 0
        return min(_TICK + size / 500, max(_TICK, self._options.timeout / 8))

    def _publish(self, store: Board, term: Term) -> None:
        last = store.get(Beat, board.BEAT)
        if last is None or (last.job, last.position) != (term.job, term.position):
            store.put(board.TERM, term)
        founder = Founder(self._options.run, self._options.line, self.has_trained)
        if last is None or store.founder != founder:
            store.put(board.FOUNDER, founder)
            store.founder = founder
        # The first store is known by the endpoint's name. If a replacement has that, the store needs another address.
        has_lost_name = not term.generation and self.voter.replacement[0] is not Replacement.NONE
        resigns = (self._is_leaving and bool(term.voters[1:])) or has_lost_name
        state = resigns, self._own_obstacle(), last.serial + 1 if last else 0
        store.put(board.BEAT, Beat(self._options.token, term.job, term.position, *state))

    def _is_replacement(self, store: Board, beat: Beat, job_view: JobView | None) -> bool:
        """Whether the first launcher of another job has this job's line, and has not trained yet."""
        if (founder := store.get(Founder, board.FOUNDER)) is None:  # it runs 0.5.0
            return True
        identity = (job_view.identity if job_view else None) or self.identity
        fits = founder.run == self._options.run and not refusal(identity, founder.line)
        if fits and not (founder.has_trained and job_view):
            return True
        if self._stranger != beat.job:
            self._stranger = beat.job
            logger.warning("another job has its store at %s now: this launcher stays out of it", store.address)
        return False

    def _hear(self, store: Board, term: Term | None, beat: Beat) -> None:
        if term is None or beat.job != term.job:
            is_free = term is None or self._options.token not in term.members or beat.member == term.host
            is_news = is_free and not self.has_trained and beat.member != self._options.token
            is_news = is_news and (
                term is None or self.identity is None or self._is_replacement(store, beat, self.job_view)
            )
        else:
            is_news = beat.position > term.position
        if is_news and (published := store.get(Term, board.TERM)) is not None:
            if (term is None or term.job != published.job) and self._has_other_token(published):
                return
            self._adopt(term := published)
        if term and (beat.job, beat.member) == (term.job, term.host) and (term.server, beat) != self._beat:
            self._beat, self._silence = (term.server, beat), 0.0

    def _apply(self, store: Board, term: Term) -> None:
        job_view, me = self.job_view, self.voter.me
        if (
            job_view
            and job_view.nonces
            and job_view.server == term.server
            and term.needs_successor(job_view.roster, job_view.nonces)
        ):
            store.put(board.CREW, Application(term.job, job_view.roster, job_view.nonces))
        if job_view and me.nonce and not term.lists([me.nonce]):  # the store may have lost the introduction
            store.put(board.PEER.format(me.nonce), me)
        offers = self.is_spare and job_view is None and self.voter.witness is None and me.member != term.host
        if offers and (term.spare or me).member == me.member:
            store.put(board.SPARE, None if self._is_leaving else Offer(me, self._looks))

    # --- The thread of the elections

    def _elect(self) -> None:
        known: Term | None = None
        before = time.monotonic()
        while self.pause(_QUICK_TICK if self._candidate.poll else _TICK):
            now, term = time.monotonic(), self.voter.term
            self._silence += min(now - before, _LONGEST_GAP)
            if (term and term.server) != (known and known.server):
                self._silence = 0.0
                if term is not None and term.generation and self.has_arrived:
                    self._tell_move(term)
                    self.slowness.moved()
            if term is not None and term.roster.digest:
                self.slowness.crew_formed()
            if term and known and term is not known and term.job == known.job:
                self._finder.remember(each for each in known.voters if each.member not in term.members)
            if term and known and term.job == known.job and term.forced > known.forced:
                logger.warning(
                    "the job goes on without a quorum, since its missing machines were replaced. "
                    "Make sure that the replaced machines are off, or two jobs may train"
                )
            known = term
            self._candidate.stop_unused_stores(term)
            if term is not None:
                if term.roster.fence is not None and self._options.token in term.members and self._may_stand_in():
                    self._become_member(term)  # the store may have died before `_watch_store` could see this there
                self._campaign(term)
            before = time.monotonic()
        self._candidate.stop_unused_stores(None)

    def _tell_move(self, term: Term) -> None:
        host = term.peer(term.host)
        self._say(
            f"the job's store has moved to {term.store} on {host.host}. New launchers and coxless status find it "
            f"through {TcpAddress(host.address, self._options.endpoint.port)}"
        )

    def _campaign(self, term: Term) -> None:
        me, timeout, candidate = self._options.token, self._options.timeout, self._candidate
        job_view, crew, overdue = self.job_view, self._crew, self._overdue()
        has_thawed = time.monotonic() - self._thawed_at < 4 * timeout + CALL_TIMEOUT
        # Machines that had gone on after the first start would have recorded a term with the folder's owner.
        has_just_begun = not term.roster.owner and time.monotonic() - self._read_folder_at < timeout / 2
        has_state = (job_view is None or job_view.has_state) and not (has_just_begun and (self.is_host or overdue > 1))
        due = Survey(term, me, {}, overdue, has_state=has_state, has_thawed=has_thawed)
        due = due._replace(slack=self.slowness.for_host / timeout)
        place = term.members.index(me) if me in term.members else 0
        is_late = overdue > -0.5 and math.log2(1 + place // _EARLY_VOTERS) <= 4 * max(overdue, 0.0)
        if self._is_leaving:
            candidate.survey(term)
        elif self.last_members is not None:
            candidate.rest()
        elif crew is not None and crew[0] == term and self._hears_host():
            age = (time.monotonic() - candidate.survey(term).began) / timeout
            candidate.campaign(due._replace(overdue=age, crew=(crew[1], crew[2])))
        elif is_late or (self._has_resigned() and place < _EARLY_VOTERS):
            poll = candidate.survey(term)
            if self._has_resigned():
                due = due._replace(overdue=(time.monotonic() - poll.began) / timeout)
            is_newcomer = job_view is not None and not self.has_trained and me not in term.members
            if is_newcomer and due.overdue >= 0 and poll.is_deserted:  # it arrives again, and looks for the job
                self.access.is_barred = True
            elif job_view is not None and due.overdue >= 0:
                candidate.campaign(due)
            elif not self.has_arrived and poll.is_deserted and not self._finder.is_awaited:  # that job has ended
                self._adopt(self._founding)
        else:
            candidate.rest()

    # --- The threads that bring a job and its newcomers together

    def _watch_endpoint(self) -> None:
        """A replacement at the endpoint starts an empty store there, and would begin a second job."""
        endpoint = Board(self._first_store, self.access.look_into)
        while self.pause(_TICK):
            endpoint = self._board_at(self._address_of(None), endpoint)
            if (term := self.voter.term) is None:
                continue
            misses_host = self._silence > self._interval() + 3 * _TICK
            with suppress(*STORE_ERRORS):
                if self._founding is not None:
                    self._answer_callers(endpoint, term)
                elif (job_view := self.job_view) is not None and (self.is_host or misses_host):
                    beat = endpoint.get(Beat, board.BEAT)
                    if beat is not None and self._has_to_hear_of(term, endpoint, beat, job_view):
                        endpoint.put(board.CALLER, self.voter.me)
                    elif beat is not None and beat.job == term.job and beat.position > term.position:
                        self._hear(endpoint, term, beat)  # two forced terms may have no voter in common
        endpoint.close()

    def _has_to_hear_of(self, term: Term, endpoint: Board, beat: Beat, job_view: JobView) -> bool:
        return beat.position < term.position if beat.job == term.job else self._is_replacement(endpoint, beat, job_view)

    def _answer_callers(self, endpoint: Board, term: Term) -> None:
        if term.server != (self._options.token, 0):
            self._publish(endpoint, term)
        if (caller := endpoint.get(Peer, board.CALLER)) is not None:
            endpoint.put(board.CALLER, None)
            if (found := self._finder.through_peers([caller])) and (found.job == term.job or not self.has_trained):
                self._adopt(found)

    def _search(self) -> None:
        while not self._closed.is_set():
            if not (self.has_arrived or self.job_view):
                self._search_once()
            if self.job_view is None and not self._is_leaving and not self._hears_host():
                self._finder.offer_to_join()
            self._searched.set()
            self._closed.wait(4 * _TICK)

    def _search_once(self) -> None:
        found = self._finder.through_member() or self._finder.through_folder()
        with self.voter.changed:
            if found is not None and self.voter.term in (None, self._founding):
                self._first_store = self._first_store if self._founding else found.endpoint
                self._adopt(found)

    # --- The threads that may hang with the folder or the name server

    def _watch_folder(self) -> None:
        """A host may have been replaced without a word, and a member that was left out needs to see the leases."""
        while not self._closed.wait(self._options.timeout if self.is_host else self._options.timeout / 8):
            term, witness, job_view = self.voter.term, self.voter.witness, self.job_view
            if term is None or witness is None or job_view is None or not (term.roster.owner or job_view.roster.owner):
                continue
            if self.is_host or not term.roster.owner:
                with suppress(OSError):
                    self.voter.apply(Request(witness.read(term, fresh=not term.roster.owner).term))
                    self._read_folder_at = time.monotonic()
            elif self._options.token not in term.members and not self._hears_host():
                self._candidate.leases.look(witness, term)
                with suppress(OSError, CheckpointError):
                    witness.note_waiting(term, self.voter.me)

    def _watch_names(self) -> None:
        while not self._closed.wait(2 * _TICK):
            if self._silence > self._interval() + 3 * _TICK or self.slowness.for_calls:
                voters = term.voters if (term := self.voter.term) else ()
                others = (each.address for each in voters if each.address != self._options.address)
                self.slowness.measure(next(others, self._options.address), max(len(voters), 2))
                self._closed.wait(_MEASURE_EVERY)
