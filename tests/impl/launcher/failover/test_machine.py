"""The failover's decisions, with a heartbeat timeout of 10 s. test_service.py has the driver around them."""

import random

import pytest

from coxless.launcher.failover import board
from coxless.launcher.failover.election import Survey
from coxless.launcher.failover.fence_rules import Fence
from coxless.launcher.failover.machine import messages as m
from coxless.launcher.failover.machine.messages import Do, News, Task
from coxless.launcher.failover.machine.state import Course, Mode, Phase, State
from coxless.launcher.failover.machine.steps import WAKEFUL, pause, transition
from coxless.launcher.failover.slowness import Slowness
from coxless.launcher.failover.terms import JobView, Peer, Roster, Successor
from coxless.launcher.identity import Identity
from coxless.protocol.notes import Members
from tests.impl.launcher.failover.site import FIRST_STORE, PEERS, term_of

TERM, OTHER = term_of(), term_of(job="job6", host="m2")
ON_THE_PROTOCOL = term_of(roster=Roster("the ranks", fence=Fence(("m0", 0), lists=(("a", "b", "c"),))))
BEFORE_THE_RANKS = term_of(roster=Roster())
RUN = "r01234567/"
MOVED = term_of(number=6, host="m1", generation=1, roster=Roster(fence=Fence(("m0", 0), RUN, lists=(("a", "b"),))))
NEXT_CREW = Successor(TERM, Roster("crew6", "g5", 8), PEERS[:2])
FOUNDER = board.Founder("", (), has_trained=False)


def launcher(n, term=TERM, **fields):
    """One that has reached the store of this term."""
    state = State(10.0, "", (), 2, FIRST_STORE, Slowness(10.0), PEERS[n], 1000.0, term)
    return state._replace(phase=Phase.ARRIVED, known=term, has_searched=True)._replace(**fields)


def member(n, term=TERM, **fields):
    view = JobView(term.roster, (), term.server, has_state=True)
    return launcher(n, term, job_view=view, has_trained=True)._replace(**fields)


def look(own, published, task=Task.STORE, founder=FOUNDER):
    """What a launcher with its own term reads where the host of `published` beats."""
    beat = board.Beat(published.host, published.job, published.position, False, "", 0)
    is_known = own and own.job == published.job and own.position >= published.position
    return m.Looked(task, own, beat, *(() if is_known else (published, founder)))


def effects(state, event):
    return transition(state, event)[1]


def surveys(state):
    return Do.SURVEY in effects(state, m.Due(Task.ELECTION))


def campaigns(state):
    return effects(state, m.Surveyed(0.0, is_deserted=False))


def test_a_voter_asks_the_others_after_half_a_timeout_of_silence_and_campaigns_after_a_whole_one():
    states = [member(1, silence=each) for each in (5.0, 5.1, 10.0)]
    assert [(surveys(each), len(campaigns(each))) for each in states] == [(False, 0), (True, 0), (True, 1)]


def test_only_the_host_waits_longer_for_a_slow_store():
    host, other = (member(n, silence=19.0, slowness=Slowness(10.0, moves=2)) for n in (0, 1))
    assert not campaigns(host) and campaigns(host._replace(silence=20.0)) == [Survey(TERM, "m0", {}, 0.0, slack=1.0)]
    assert campaigns(other)[0].overdue == pytest.approx(0.9)


def test_a_move_is_told_and_counts_as_a_sign_of_a_slow_store_until_a_crew_forms():
    moved = term_of(generation=1, host="m1", roster=Roster())
    state, told = transition(member(1, moved, known=TERM, silence=99.0), m.Due(Task.ELECTION))
    assert (told[0], state.silence, state.slowness.moves) == (Do.TELL_MOVE, 0, 1)
    state, _ = transition(state._replace(term=moved._replace(roster=TERM.roster)), m.Due(Task.ELECTION))
    assert state.slowness.moves == 0


@pytest.mark.parametrize(("n", "seconds"), [(15, 5.0), (16, 12.5), (48, 15.0)])
def test_in_a_large_job_the_later_voters_begin_their_survey_later(n, seconds):
    assert [surveys(member(n, term_of(50), silence=seconds + each)) for each in (-0.01, 0.01)] == [False, True]


def test_a_large_job_looks_at_its_store_less_often_and_its_host_does_not():
    states = [*(member(1, term_of(50), timeout=each) for each in (10.0, 2.4, 1.0)), member(0, term_of(50))]
    assert [pause(each, Task.STORE) for each in states] == pytest.approx([0.35, 0.3, 0.25, 0.25])


def test_the_host_campaigns_for_a_crew_only_in_its_term_while_it_hears_its_store_and_is_in_the_job():
    host = member(0, successor=NEXT_CREW)
    assert surveys(host) and campaigns(host)[0].crew == (NEXT_CREW.roster, NEXT_CREW.voters)
    later, ended = member(0, term_of(number=6), successor=NEXT_CREW), transition(host, News.JOB_ENDED)[0]
    assert not any(map(campaigns, (later, host._replace(silence=5.0), ended)))


def test_after_the_end_of_the_job_nobody_is_surveyed():
    ended, _ = transition(member(1, silence=99.0), News.JOB_ENDED)
    assert (member(1).last_members, ended.last_members) == (None, TERM.members) and not surveys(ended)


def test_a_founder_admits_no_crew_while_its_first_search_runs():
    founder = member(0, has_searched=False, founded_at=995.0)
    states = founder, founder._replace(now=1001.0), transition(founder, m.Ended(Task.SEARCH))[0]
    assert [effects(each, look(TERM, TERM)) for each in states] == [[], [Do.ADMIT_CREW], [Do.ADMIT_CREW]]


def test_a_voter_that_learns_of_its_ranks_only_from_the_term_is_a_member_at_once():
    state, _ = transition(launcher(1, ON_THE_PROTOCOL, node=3), m.Due(Task.ELECTION))
    assert (state.mode, state.job_view.has_state, state.has_trained, state.me.first_rank) == (Mode.RANKS, True, True, 6)


def test_on_the_protocol_the_host_issues_the_permits_and_a_voter_tells_it_when_it_leaves():
    host, found = transition(launcher(0), m.RanksSought(TERM, are_found=True))
    assert found == effects(host, look(TERM, TERM)) == [Do.ISSUE_PERMIT]
    leaver, told = transition(launcher(1, mode=Mode.RANKS, course=Course.LEAVING), look(TERM, TERM))
    assert told == [m.Write(board.LEAVER, PEERS[1])] and leaver.job_view is None


def marks(state):
    asked = effects(state._replace(mode=Mode.RANKS), look(state.term, state.term))
    return [token for each in asked if isinstance(each, m.MarkDead) for token in each.tokens]


def test_a_new_store_gets_each_known_death_in_the_fence_under_the_fences_run_however_often_the_rank_has_died_since():
    state = member(2, MOVED)
    for told in (Members((f"{RUN}b",), ("r89abcdef/a",)), Members(ended=(f"{RUN}later",))):
        state, _ = transition(state, told)
    assert marks(state) == [f"{RUN}a"] and not marks(state._replace(term=ON_THE_PROTOCOL))


def with_a_at_the_endpoint(term):
    return term._replace(roster=Roster(fence=term.roster.fence._replace(at_endpoint=("a",))))


def test_only_the_launcher_at_the_endpoint_names_its_members_and_only_until_the_term_has_them():
    def written(term, founding):
        state, _ = transition(member(1, term, mode=Mode.RANKS, founding=founding), Members(("a",), ("of no list",)))
        return [each for each in effects(state, look(term, term)) if isinstance(each, m.Write)]

    assert written(ON_THE_PROTOCOL, OTHER) == [m.Write(board.RESIDENTS, ("a",))]
    assert written(ON_THE_PROTOCOL, None) == written(with_a_at_the_endpoint(ON_THE_PROTOCOL), OTHER) == []


def test_a_replacement_at_the_endpoint_proves_only_the_members_of_its_predecessor_dead():
    term, own = with_a_at_the_endpoint(MOVED), term_of(1, job="m7", number=0)

    def dead(state, event):
        return transition(state, event)[0].dead

    called, founder = m.Found(Task.ENDPOINT, term), launcher(7, own, founding=own)
    assert dead(founder, called) == dead(launcher(7, term), m.Founded(own, FIRST_STORE, FIRST_STORE)) == {"a"}
    assert not dead(founder._replace(founding=own._replace(endpoint="h7:29400")), called)
    assert not dead(founder._replace(members=frozenset("a")), called)
    assert not dead(launcher(0, ON_THE_PROTOCOL, founding=TERM), called)  # the old one, when it returns


def test_the_host_lists_the_machines_until_the_job_has_a_crew():
    states = launcher(0, BEFORE_THE_RANKS, node=0), launcher(0, node=0), member(0, BEFORE_THE_RANKS, node=0)
    asked = [effects(each, m.RanksSought(each.term, are_found=False)) for each in states]
    assert asked == [[Do.ADMIT_MACHINES], [Do.ADMIT_CREW], [Do.ADMIT_CREW]]


def test_a_store_that_is_lost_before_the_first_join_moves_when_a_rank_tries_to_join():
    def after(told):
        state, _ = transition(launcher(1, BEFORE_THE_RANKS, node=1, silence=10.0), told)
        return campaigns(transition(state, m.Due(Task.ELECTION))[0])

    (survey,) = after(Members(joins=True))
    assert not survey.has_state and not after(Members())


@pytest.mark.parametrize("is_deserted", [False, True])
def test_a_newcomer_whose_job_has_ended_just_after_giving_it_a_node_rank_arrives_again(is_deserted):
    state, done = transition(launcher(7, MOVED, node=0, silence=10.0), m.Surveyed(0.0, is_deserted))
    assert (state.is_displaced, done) == (is_deserted, [])


def test_the_store_of_a_plain_torch_script_stays_with_its_host_and_is_replaced_at_the_endpoint():
    host, other = (transition(launcher(n, BEFORE_THE_RANKS, node=n), News.LEAVING)[0] for n in (0, 1))
    assert not effects(host, m.Due(Task.STORE))[0].resigns and not host.is_vote_needed
    assert other.is_vote_needed and effects(other, look(other.term, other.term)) == [m.Write(board.LEAVER, PEERS[1])]
    (challenge,) = effects(launcher(1, BEFORE_THE_RANKS, node=1), look(BEFORE_THE_RANKS, OTHER))
    assert challenge.then.published == OTHER


@pytest.mark.parametrize(("voting", "folder", "offers"), [("m7", False, 1), ("m6", False, 0), ("m7", True, 0)])
def test_a_spare_offers_its_vote_unless_another_spare_or_a_folder_has_one(voting, folder, offers):
    term = term_of(voters=(*PEERS[:2], Peer(voting)))
    spare, _ = transition(launcher(7, term, has_witness=folder), News.IS_SPARE)
    assert effects(spare, m.RanksSought(term, False)) == [m.Write(board.SPARE, board.Offer(PEERS[7], 0))] * offers


def test_a_member_that_the_term_lacks_introduces_itself_again():
    assert [effects(member(n), look(TERM, TERM)) for n in (1, 7)] == [[], [m.Write(board.PEER.format("n7"), PEERS[7])]]


def test_a_later_term_of_the_same_job_needs_no_challenge_and_is_also_learned_at_the_endpoint():
    later = term_of(forced=8)
    assert [effects(member(1), look(TERM, later, each)) for each in (Task.STORE, Task.ENDPOINT)] == [[(later,)]] * 2


def test_a_member_that_leaves_during_its_look_at_the_endpoint_does_not_call_a_job_that_has_trained():
    seen = look(TERM, OTHER, Task.ENDPOINT, FOUNDER._replace(has_trained=True))
    leaver, _ = transition(member(1), News.LEAVING)
    assert [type(each) for each in effects(member(1), seen)] == [m.Warn] and effects(leaver, seen) == []


def test_a_voter_that_has_not_trained_follows_only_its_own_host_into_another_job_and_loses_its_place():
    state, theirs = member(1, has_trained=False), OTHER._replace(host="m0")
    assert effects(state, look(TERM, OTHER)) == effects(member(1), look(TERM, theirs)) == []
    ((host, then),) = effects(state, look(TERM, theirs))
    state, followed = transition(state, then)
    assert (host, followed, state.is_displaced) == (PEERS[0], [m.Adopt(theirs)], True)


def test_a_spare_follows_a_new_founder_only_with_the_command_of_its_job():
    line = (("the script", "a"),)
    spare, _ = transition(launcher(7), m.Announced(Identity(line, ())))
    seen = [effects(spare, look(TERM, OTHER, founder=FOUNDER._replace(line=each))) for each in ((), line)]
    assert [type(each) for (each,) in seen] == [m.Warn, m.Challenge]


@pytest.mark.parametrize(
    ("n", "has_trained", "is_deserted", "gives_up"),
    [(5, False, True, True), (5, True, True, False), (5, False, False, False), (1, False, True, False)],
)
def test_only_a_newcomer_gives_up_its_place_when_no_member_answers(n, has_trained, is_deserted, gives_up):
    states = [member(n, has_trained=has_trained, silence=each) for each in (9.0, 10.0)]
    assert [transition(each, m.Surveyed(1.0, is_deserted))[0].is_displaced for each in states] == [False, gives_up]


@pytest.mark.parametrize(("phase", "forgets"), [(Phase.ARRIVED, [m.Adopt(None)]), (Phase.SPARE, [])])
def test_a_launcher_that_arrives_again_forgets_a_deserted_job_unless_it_is_its_spare(phase, forgets):
    state, _ = transition(launcher(5, phase=phase, silence=9.0), News.ARRIVING)
    assert [effects(state, m.Surveyed(1.0, True, is_awaited)) for is_awaited in (False, True)] == [forgets, []]


def test_a_founder_whose_job_has_had_a_term_founds_the_next_under_another_name():
    own = term_of(1, job="m0", number=0)
    states = [launcher(0, own._replace(number=each), founding=own) for each in (0, 1)]
    assert [transition(each, m.Found(Task.ENDPOINT, OTHER))[0].founding.job == "m0" for each in states] == [True, False]


def any_event(chance, state):
    term = chance.choice([TERM, OTHER, ON_THE_PROTOCOL, MOVED, MOVED._replace(roster=TERM.roster), term_of(forced=3)])
    return chance.choice(
        [
            chance.choice(list(News)),
            *(m.Due(chance.choice(list(Task)), chance.choice([0.25, 11.0])) for _ in range(4)),
            m.Due(Task.ELECTION, 1.0),
            m.Founded(term_of(1, job="own", number=0), FIRST_STORE, FIRST_STORE),
            Members(("b",), ("a",)),
            m.Trains(chance.random() < 0.5),
            JobView(Roster(owner="owner"), ("n0",), term.server),
            look(state.term, term, chance.choice([Task.STORE, Task.ENDPOINT]) if state.term else Task.STORE),
            m.Surveyed(1.0, chance.random() < 0.5),
            m.Found(chance.choice([Task.SEARCH, Task.ENDPOINT]), term),
        ]
    )


def test_no_order_of_events_breaks_the_rules_of_a_launcher():
    seen = set()
    for chance in map(random.Random, range(100)):
        state, events = launcher(chance.choice([0, 1, 7]), None, timeout=2.0, has_witness=True), []
        for _ in range(60):
            before, event = state, events.pop() if events else any_event(chance, state)
            state, asked = transition(state, event)
            assert event is News.ARRIVING or state.is_displaced >= before.is_displaced
            assert event is News.ARRIVING or Mode.LAUNCHERS is before.mode or state.mode is Mode.RANKS
            for effect in asked:
                seen.add(type(effect))
                match effect:
                    case m.Challenge(_, then):
                        events.append(then)
                    case Do.SEEK_RANKS:
                        events.append(m.RanksSought(event.term, chance.random() < 0.5))
                    case Do.ADMIT_CREW | Do.ISSUE_PERMIT:
                        assert event.term.host == state.me.member
                        assert (effect is Do.ISSUE_PERMIT) == (state.mode is Mode.RANKS)
                    case Survey():
                        assert state.course is not Course.LEAVING and state.job_view and not state.hears_host
                    case m.Adopt(term):
                        if term and before.term and term.job != before.term.job:
                            assert before.phase is Phase.SEARCHING or state.is_displaced or not term.number
                            assert not isinstance(event, m.Looked) or event.is_challenged
                            assert not (before.has_trained and getattr(event, "task", None) in WAKEFUL)
                        state = state._replace(term=term)
    assert seen == set(m.Effect.__args__)
