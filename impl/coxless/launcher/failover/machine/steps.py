"""The transition function of a launcher's failover."""

import math

from coxless.launcher.failover import board
from coxless.launcher.failover.board import Application, Founder, Offer, is_store_of
from coxless.launcher.failover.election import CALL_TIMEOUT, Survey
from coxless.launcher.failover.fence_rules import Fence
from coxless.launcher.failover.machine import messages as m
from coxless.launcher.failover.machine.messages import Do, Effect, News, Task
from coxless.launcher.failover.machine.state import Course, Mode, Phase, State
from coxless.launcher.failover.terms import JobView, Term
from coxless.launcher.identity import identity_of, refusal
from coxless.protocol.keys import without_run
from coxless.protocol.notes import Members

Step = tuple[State, list[Effect]]

TICK, QUICK_TICK = 0.25, 0.02
"""Seconds between two rounds: usually, and while a term is due."""
WAKEFUL = (Task.STORE, Task.ELECTION, Task.ENDPOINT)
"""The pause of these tasks ends with a new term, and with news from the crew."""
_LONGEST_GAP = 1.0
"""No more (s) of the time between two rounds counts as the host's silence: this process may have been frozen."""
_EARLY_VOTERS = 16
"""In a large job only so many survey the others at first. Their number doubles four times in each timeout."""
_FORCED = (
    "the job goes on without a quorum, since its missing machines were replaced. "
    "Make sure that the replaced machines are off, or two jobs may train"
)


def transition(state: State, event: m.Event) -> Step:
    """Return the state after an event, and the effects to perform, in their order."""
    match event:
        case m.Due(task, waited):
            if task in WAKEFUL and waited > state.timeout:  # each looks, since one may freeze in a ballot
                state = state._replace(thawed_at=state.now)
            return _elect(state, waited) if task is Task.ELECTION else (state, _begin(state, task))
        case m.Founded(term, store, own):
            state = state._replace(founding=term, first_store=store, own_store=own, founded_at=state.now)
            return _adopt(_succeed(state, state.term or term), state.term or term)
        case m.Looked(task=Task.ENDPOINT):
            return _see_endpoint(state, event)
        case m.Looked():
            return _see_store(state, event)
        case m.RanksSought(term, are_found):
            return _serve(state, term, for_the_ranks=are_found)
        case m.Surveyed():
            return _campaign(state._replace(is_deserted=event.is_deserted), event)
        case m.Found():
            return _follow(state, event)
    return _note(state, event), []


def pause(state: State, task: Task) -> float:
    """Return the seconds before a task's next round."""
    match task:
        case Task.STORE:  # so that a large job does not load its store
            size = len(state.term.voters) if state.term and not state.is_host else 0
            return min(TICK + size / 500, max(TICK, state.timeout / 8))
        case Task.ELECTION if state.is_surveying:
            return QUICK_TICK
        case Task.APPLICATIONS if state.is_host and state.mode is Mode.RANKS:
            return QUICK_TICK / 4
        case Task.SEARCH:
            return 4 * TICK if state.has_searched else 0.0
        case Task.FOLDER:
            return state.timeout if state.is_host else state.timeout / 8
    return TICK


def _note(state: State, event: m.Event) -> State:
    """Take an event that has no effects."""
    match event:
        case News.ARRIVING if state.is_displaced:
            me = state.me._replace(first_rank=0, ranks=0, nonce="")
            state = state._replace(phase=Phase.SEARCHING, course=Course.STAYING, mode=Mode.LAUNCHERS, me=me, node=None)
            return state._replace(is_displaced=False, job_view=None, was_member=False, has_trained=False)
        case News.ARRIVING | News.ARRIVED if state.phase is not Phase.SPARE:
            # A launcher without a place is not bound to a job that has ended.
            return state._replace(phase=Phase.SEARCHING if event is News.ARRIVING else Phase.ARRIVED)
        case News.IS_SPARE:
            return state._replace(phase=Phase.SPARE)
        case News.LEAVING if state.is_host and state.only_votes:
            return state  # ranks of a plain torch script may still use its store, and could not follow a move
        case News.LEAVING | News.JOB_ENDED:
            course = Course.LEAVING if event is News.LEAVING else Course.ENDED
            return state._replace(course=course, job_view=None, was_member=state.was_member or bool(state.job_view))
        case News.TIMED_OUT:
            return state._replace(slowness=state.slowness.timed_out())
        case m.Ended(Task.STORE):
            return state._replace(looks=state.looks + 1)
        case m.Ended(Task.SEARCH):
            return state._replace(has_searched=True)
        case News.FOLDER_READ:
            return state._replace(read_folder_at=state.now)
        case m.Seated(node):
            return state._replace(node=node, seated_in=state.term.generation if state.term else 0)
        case m.Trains(has_trained):
            return state._replace(has_trained=has_trained)
        case m.Applied(successor):
            return state._replace(successor=successor)
        case JobView():
            return state._replace(job_view=event)
        case Members(alive, ended, joins):
            state, dead = state._replace(ranks_join=state.ranks_join or joins), {*map(without_run, ended)}
            return state._replace(members=state.members.union(alive, dead), dead=state.dead | dead)
        case m.Heard(deaths):
            return state._replace(dead=state.dead.union(deaths))
        case m.Announced(identity):
            return state._replace(identity=identity)
    return state


def _begin(state: State, task: Task) -> list[Effect]:
    term, job_view = state.term, state.job_view
    match task:
        case Task.STORE:
            return [_publish(state, term), Do.LOOK] if term and state.is_host else [Do.LOOK]
        case Task.APPLICATIONS if state.is_host and state.mode is Mode.RANKS:
            return [Do.AWAIT_APPLICATION]
        case Task.SEARCH:
            return [Do.SEARCH] if state.phase is Phase.SEARCHING and not job_view else _offer(state)
        # A replacement at the endpoint starts an empty store there, and would begin a second job.
        case Task.ENDPOINT if term and state.founding:
            is_in_use = term.server == (state.me.member, 0)
            return [Do.ANSWER_CALLER] if is_in_use else [_publish(state, term), Do.ANSWER_CALLER]
        case Task.ENDPOINT if term and job_view:
            misses_host = state.silence > pause(state, Task.STORE) + 3 * TICK
            return [Do.LOOK] if state.is_host or misses_host else []
        case Task.FOLDER if term and job_view and state.has_witness and (term.roster.owner or job_view.roster.owner):
            if state.is_host or not term.roster.owner:  # a host may have been replaced without a word
                return [Do.READ_FOLDER]
            if state.me.member not in term.members and not state.hears_host:
                return [Do.WATCH_LEASES]
    return []


def _adopt(state: State, term: Term | None) -> Step:
    left, founding = state.term, state.founding
    if term and left and term.job != left.job:
        state = _succeed(state, term)
        if state.phase is not Phase.SEARCHING and term.number:
            state = state._replace(is_displaced=True)
        if founding and left.number and left.job == founding.job:  # its terms must not be chosen again
            state = state._replace(founding=founding._replace(job=f"{left.job}_{left.number}"))
    return state, [m.Adopt(term)]


def _succeed(state: State, term: Term) -> State:
    """A launcher that comes to a job at its endpoint has replaced the one before it, whose ranks are therefore dead."""
    fence = term.roster.fence
    replaced = {*fence.at_endpoint} - state.members if fence and state.is_at_endpoint(term) else set()
    return state._replace(dead=state.dead | replaced)


# --- The job's store


def _publish(state: State, term: Term) -> m.Publish:
    # The first store is known by the endpoint's name. If a replacement has that, the store needs another address.
    has_lost_name = not term.generation and state.is_replaced
    resigns = (state.course is Course.LEAVING and len(term.voters) > 1) or has_lost_name
    return m.Publish(Founder(state.run, state.line, state.has_trained), resigns)


def _see_store(state: State, look: m.Looked) -> Step:
    term, beat, me = look.term, look.beat, state.me.member
    if term is None or beat.job != term.job:
        is_free = term is None or me not in term.members or beat.member == term.host or state.only_votes
        if not is_free or state.has_trained or beat.member == me:
            return state, []
        if term and state.identity and not _is_replacement(state, look):
            return _stay_out(state, look)
    state, effects = _hear(state, look)
    if term is None or not is_store_of(term, beat):
        return state, effects
    if state.mode is Mode.LAUNCHERS and _may_stand_in(state):
        return state, [*effects, Do.SEEK_RANKS]
    state, served = _serve(state, term, for_the_ranks=state.mode is Mode.RANKS)
    return state, effects + served


def _hear(state: State, look: m.Looked) -> Step:
    """Adopt the term that a store has published, and note the heartbeat of its host."""
    term, beat, published = look.term, look.beat, look.published
    effects: list[Effect] = []
    if published is not None:
        if (term is None or term.job != published.job) and not look.is_challenged:
            return state, [m.Challenge(published.peer(published.host), look._replace(is_challenged=True))]
        state, effects = _adopt(state, term := published)
    if term and is_store_of(term, beat) and (term.server, beat) != state.heard:
        state = state._replace(heard=(term.server, beat), silence=0.0)
    return state, effects


def _serve(state: State, term: Term, *, for_the_ranks: bool) -> Step:
    """Leave this launcher's requests in the store of a term. The host also reads those of the others."""
    effects: list[Effect] = []
    is_leaving = state.course is Course.LEAVING
    if for_the_ranks:
        state = _stand_in(state, term)
        effects += _tell_of_members(state, term)
    if is_leaving and state.me.member in term.members and (for_the_ranks or not state.was_member):
        effects.append(m.Write(board.LEAVER, state.me))
    me, view = state.me, state.job_view
    if view and view.nonces and view.server == term.server and term.needs_successor(view.roster, view.nonces):
        effects.append(m.Write(board.CREW, Application(term.job, view.roster, view.nonces)))
    if view and me.nonce and not term.lists([me.nonce]):  # the store may have lost the introduction
        effects.append(m.Write(board.PEER.format(me.nonce), me))
    offers = state.phase is Phase.SPARE and view is None and not state.has_witness and me.member != term.host
    if offers and (term.spare or me).member == me.member:
        effects.append(m.Write(board.SPARE, None if is_leaving else Offer(me, state.looks)))
    if term.host != me.member or state.may_find_a_job:
        return state._replace(successor=None), effects
    admit = Do.ADMIT_MACHINES if state.awaits_ranks else Do.ADMIT_CREW
    return state, [*effects, Do.ISSUE_PERMIT if state.mode is Mode.RANKS else admit]


def _tell_of_members(state: State, term: Term) -> list[Effect]:
    """Tell the store what the fence has to know, and the host may not: who is dead, and who runs at the endpoint."""
    effects: list[Effect] = []
    fence = term.roster.fence or Fence()
    if fence.server != term.server and (dead := fence.among(state.dead)):
        effects.append(m.MarkDead(tuple(fence.prefix + name for name in dead)))
    if state.is_at_endpoint(term) and (unknown := fence.among(state.members.difference(fence.at_endpoint))):
        effects.append(m.Write(board.RESIDENTS, unknown))
    return effects


def _may_stand_in(state: State) -> bool:
    """Whether this launcher may be a member on its ranks' behalf: it is already, or is in no crew and stays."""
    return state.mode is Mode.RANKS or (state.job_view is None and state.course is not Course.LEAVING)


def _stand_in(state: State, term: Term) -> State:
    """In a job on the protocol, be a member without a crew of launchers."""
    has_begun = bool(term.roster.fence and term.roster.fence.lists)
    has_trained = state.has_trained or (has_begun and state.me.member in term.members)
    if state.course is not Course.LEAVING:
        state = state._replace(job_view=JobView(identity=identity_of([state.line]), has_state=has_begun))
    return state._replace(mode=Mode.RANKS, has_trained=has_trained, me=state.seated or state.me)


# --- The elections


def _elect(state: State, waited: float) -> Step:
    term, known = state.term, state.known
    state = state._replace(known=term, silence=state.silence + min(waited, _LONGEST_GAP))
    effects: list[Effect] = []
    if (term and term.server) != (known and known.server):
        state = state._replace(silence=0.0)
        if term and term.generation and state.phase is not Phase.SEARCHING:
            state = state._replace(slowness=state.slowness.moved())
            effects.append(Do.TELL_MOVE)
    if term and term.roster.digest:
        state = state._replace(slowness=state.slowness._replace(moves=0))
    if term and known and term != known and term.job == known.job:
        effects.append(m.Remember(tuple(each for each in known.voters if each.member not in term.members)))
        if term.forced > known.forced:
            effects.append(m.Warn(_FORCED))
    has_ranks = term and (term.roster.fence is not None or (state.ranks_join and state.only_votes))
    if term and has_ranks and state.me.member in term.members and _may_stand_in(state):
        state = _stand_in(state, term)  # the store may have died before a look could show this
    if term and (state.course is Course.LEAVING or _is_term_due(state, term)):
        return state._replace(is_surveying=True), [*effects, Do.SURVEY]
    return state._replace(is_surveying=False, is_deserted=False), [*effects, Do.REST]


def _is_term_due(state: State, term: Term) -> bool:
    """Whether a crew waits for a term or the store may have to move, and it is this launcher's turn to ask."""
    place = term.members.index(state.me.member) if state.me.member in term.members else 0
    is_late = state.overdue > -0.5 and math.log2(1 + place // _EARLY_VOTERS) <= 4 * max(state.overdue, 0.0)
    has_applicants = state.successor is not None and state.successor.of == term and state.hears_host
    return state.last_members is None and (
        has_applicants or is_late or (state.has_host_resigned and place < _EARLY_VOTERS)
    )


def _campaign(state: State, poll: m.Surveyed) -> Step:
    term, view, wanted, timeout = state.term, state.job_view, state.successor, state.timeout
    if term is None or term != state.known or state.course is Course.LEAVING or not _is_term_due(state, term):
        return state, []
    has_thawed = state.now - state.thawed_at < 4 * timeout + CALL_TIMEOUT
    # Machines that had gone on after the first start would have recorded a term with the folder's owner.
    has_just_begun = not term.roster.owner and state.now - state.read_folder_at < timeout / 2
    has_state = (view is None or view.has_state) and not (has_just_begun and (state.is_host or state.overdue > 1))
    due = Survey(term, state.me.member, {}, poll.age / timeout, has_state=has_state, has_thawed=has_thawed)
    due = due._replace(slack=state.slowness.for_host / timeout)
    if wanted is not None and wanted.of == term and state.hears_host:
        return state, [due._replace(crew=(wanted.roster, wanted.voters))]
    if not state.has_host_resigned:
        due = due._replace(overdue=state.overdue)
    # The store may have ended between giving it a node rank and the look that would have made it a member.
    is_seated = state.node is not None and state.phase is not Phase.SEARCHING and term.roster.fence is not None
    if (view is not None or is_seated) and due.overdue >= 0:
        is_newcomer = not state.has_trained and state.me.member not in term.members
        if is_newcomer and poll.is_deserted:  # it arrives again, and looks for the job
            return state._replace(is_displaced=True), []
        return state, [] if view is None else [due]
    if state.phase is Phase.SEARCHING and poll.is_deserted and not poll.is_awaited:  # that job has ended
        return _adopt(state, state.founding)
    return state, []


# --- How a job and its newcomers come together


def _see_endpoint(state: State, look: m.Looked) -> Step:
    """A member calls a launcher at the endpoint that has to hear of its term."""
    term, beat = look.term, look.beat
    if term is None or state.job_view is None:  # it has left the crew during the look, and so has lost its identity
        return state, []
    if beat.job != term.job:
        if not _is_replacement(state, look):
            return _stay_out(state, look)
    elif beat.position >= term.position:  # two forced terms may have no voter in common
        return _hear(state, look) if look.published else (state, [])
    return state, [m.Write(board.CALLER, state.me)]


def _is_replacement(state: State, look: m.Looked) -> bool:
    """Whether the first launcher of another job has this job's line, and has not trained yet."""
    founder, view = look.founder, state.job_view
    identity = (view.identity if view else None) or state.identity
    if founder is None or founder.run != state.run or refusal(identity, founder.line):
        return False
    return not (founder.has_trained and view)


def _stay_out(state: State, look: m.Looked) -> Step:
    if state.stranger == look.beat.job:
        return state, []
    address = state.address_of(look.term if look.task is Task.STORE else None)
    warning = m.Warn(f"another job has its store at {address} now: this launcher stays out of it")
    return state._replace(stranger=look.beat.job), [warning]


def _follow(state: State, found: m.Found) -> Step:
    term, own = found.term, state.term
    if found.task is Task.ENDPOINT:
        is_welcome = term is not None and ((own is not None and term.job == own.job) or not state.has_trained)
        return _adopt(state, term) if is_welcome else (state, [])
    effects: list[Effect] = []
    if term is not None and own in (None, state.founding):
        first_store = state.first_store if state.founding else term.endpoint
        state, effects = _adopt(state._replace(first_store=first_store), term)
    return state, effects + _offer(state)


def _offer(state: State) -> list[Effect]:
    waits = state.job_view is None and state.course is not Course.LEAVING and not state.hears_host
    return [Do.OFFER_TO_JOIN] if waits else []
