"""A launcher's crew is kept to its term, and has deadlines. The crew itself is a mock."""

import json
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from unittest.mock import ANY, MagicMock, Mock

import pytest

from coxless.errors import CoxlessError, IterationTimeoutError, StoreUnreachableError, SupersededError
from coxless.launcher.failover import voter
from coxless.launcher.failover.terms import Peer, Roster, StoreMovedError
from coxless.launcher.failover.voter import Voter
from coxless.launcher.records import IDENTITY
from coxless.protocol.values import Member
from coxless.runtime.config import Settings
from coxless.savepoints.launcher.drivers.cluster import alone, bulletin, membership
from coxless.savepoints.launcher.drivers.cluster.mandate import Mandate, NoQuorumError
from coxless.savepoints.launcher.drivers.cluster.membership import Membership, MissedTheEndError, VoteNeededError
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.records import Action, Ending, Outcome, Pause, Plan
from tests.impl.launcher.failover.site import PEERS, term_of
from tests.impl.savepoints.launcher.states import MACHINES, plan_of, training

MEMBERS = tuple(Member(2 * n, 0, f"n{n}") for n in range(4))
YES = do.Vote(ok=True)


def iteration(index=3, **fields):
    usual = {"participants": MEMBERS, "world_size": 4, "number": 7, "epoch": "e", "committed": True, "holders": [True]}
    return SimpleNamespace(
        index=index, me=MEMBERS[index], **usual | {"rejoined": False, "left": (), "joined": ()} | fields
    )


@pytest.fixture
def crew(monkeypatch, driver):
    made = MagicMock(recover_first=False, published=(texts := {}).get, publish=texts.__setitem__)
    made.ask, made.state.nonce = lambda question: question(made.connection), "n3"
    made.advance.return_value, made.peers.is_dead.return_value = iteration(), False
    made.record = SimpleNamespace(attention=False, iteration=7, epoch="e")
    for module in (membership, alone, bulletin):
        for name in {"Crew", "driver_of", "connect", "close_store", "withdraw"} & vars(module).keys():
            monkeypatch.setattr(module, name, lambda *_, **__: made)
    monkeypatch.setattr(membership, "in_call", nullcontext)
    monkeypatch.setattr(membership, "parse_record", lambda _: made.record)
    monkeypatch.setattr(membership, "moved_on", made.moved_on)
    driver.job = driver.job._replace(settings=Settings({"COXLESS_ADVANCE_TIMEOUT": "12"}))
    return made


@pytest.fixture
def failover(clock, driver, tmp_path):
    clock.drive(voter)
    made = Mock(
        job_view=None, is_displaced=False, is_host=False, obstacle="", voter=Voter("m3", "", tmp_path, None, Mock())
    )
    made.voter.me = PEERS[3]
    made.voter.adopt(term_of(4))
    driver.job = driver.job._replace(failover=made)
    return made


def choose(failover, **fields):
    """The next term, for the launcher's present crew."""
    term = failover.voter.term
    failover.voter.adopt(term._replace(number=term.number + 1, roster=failover.job_view.roster, **fields))


@pytest.fixture
def member(clock, driver, crew, failover):
    clock.spawn(choose, failover)
    return Membership(driver, MACHINES[3])


def test_a_crew_may_commit_only_in_a_term_of_these_members_and_this_store(driver, failover):
    mandate = Mandate(driver, failover)
    for members in (MEMBERS, MEMBERS[1:], (Member(0, 0, "n9"), *MEMBERS[2:])):
        mandate.enter(iteration(participants=members), "g")
        assert not mandate.is_granted()
        choose(failover, voters=PEERS[:3])
        assert not mandate.is_granted()
        choose(failover, voters=PEERS[:4])
        assert mandate.is_granted()
    for server in ({"generation": 1}, {"generation": 0, "host": "a"}):
        choose(failover, **server)
        with pytest.raises(StoreMovedError):
            mandate.is_granted()


def test_a_dismissed_displaced_or_replaced_launcher_takes_no_further_part(driver, failover, member):
    failover.is_displaced = True
    with pytest.raises(CoxlessError, match="another store"):
        member.vote(YES)
    failover.is_displaced, failover.voter.dismissal = False, CoxlessError("dismissed")
    with pytest.raises(CoxlessError, match="dismissed"):
        member.look()
    choose(failover, voters=(PEERS[2], PEERS[4], Peer("spare", first_rank=6)))
    Mandate(driver, failover).refuse_replaced()
    choose(failover, voters=(PEERS[3]._replace(member="new"),))
    with pytest.raises(SupersededError):
        Membership(driver, MACHINES[3])


def test_a_crew_that_has_met_before_the_first_term_follows_a_move(driver, failover):
    for generation, outcome in ((0, nullcontext()), (1, pytest.raises(StoreMovedError))):
        failover.voter.adopt(None)
        mandate = Mandate(driver, failover)
        failover.voter.adopt(term_of(generation=generation))
        with outcome:
            mandate.check()
            assert failover.job_view.server == ("m0", 0)


def test_the_failover_learns_the_minimum_and_once_the_job_trains_its_folder_and_state(driver, failover):
    mandate = Mandate(driver, failover)
    assert (failover.job_view.roster, failover.job_view.has_state, failover.has_trained) == (
        Roster(least=4, owner="job"),
        True,
        True,
    )
    assert [mandate.enter(iteration(n), "g") or len(failover.job_view.nonces) for n in range(4)] == [4, 4, 4, 0]
    driver.state = driver.state.with_ring(start=None)
    mandate.update()
    assert not (failover.job_view.roster.owner or failover.job_view.has_state or failover.has_trained)
    assert failover.wake.call_count == 3


def test_without_a_quorum_the_state_is_saved_each_minute_until_the_time_is_over(clock, driver, failover, events):
    mandate, failover.obstacle, clock.now = Mandate(driver, failover), "why", 30.0  # just after a boot
    assert [clock.sleep(each) or mandate.explain(0.5) or len(events) for each in (0, 59.5, 0.5, 1061)] == [1, 1, 2, 3]
    mandate.enter(iteration(), "g")
    choose(failover)
    assert mandate.is_granted()
    mandate.explain(0.5)  # the next loss is told at once
    assert len(events) == 4
    for left in (0, -1):
        with pytest.raises(NoQuorumError, match="why"):
            mandate.explain(left)


def test_a_vote_returns_only_when_the_next_crew_has_its_term(clock, driver, crew, failover, member):
    assert member.vote(YES) == on.Decision(committed=True)
    crew.advance.return_value = iteration(2, participants=MEMBERS[1:], left=MEMBERS[:1])
    for state, seconds in ((training(), 12), (training().with_stop(leaving_at=0.0), 10)):
        driver.state, began = state, clock.now
        with pytest.raises(NoQuorumError, match="not admitted"):
            member.vote(YES)
        assert seconds <= clock.now - began < seconds + 0.22
    clock.after(3, choose, failover)
    assert member.vote(YES) == on.Decision(committed=False, same_members=False)
    crew.advance.return_value, crew.recover_first = iteration(), True
    clock.after(1, choose, failover)
    assert member.vote(YES) == on.Decision(committed=True, same_members=False, all_run=False)
    assert crew.advance.call_args.args == (False,)


def test_a_move_commits_nothing_and_a_machine_outside_its_term_counts_as_left_behind(clock, crew, failover, member):
    for generation, voters, moved in ((1, PEERS[:4], True), (2, PEERS[:3], False)):
        choose(failover, generation=generation, voters=voters)
        for call in (member.look, member.progress):
            with pytest.raises(VoteNeededError):
                call()
        clock.spawn(partial(choose, failover, voters=PEERS[:4]))
        assert member.vote(YES) == on.Decision(False, False, False, missed=True, moved=moved)
        assert crew.advance.call_args.args == (False,)


def test_a_store_that_is_away_gets_the_advance_timeout_or_three_seconds_at_a_stop(clock, driver, crew, member):
    crew.advance.side_effect = StoreUnreachableError
    for state, seconds in ((training(), 12), (training().with_end(ending=Ending(Outcome.FAILED)), 3)):
        driver.state, began = state, clock.now
        with pytest.raises(StoreUnreachableError):
            member.vote(YES)
        assert clock.now - began == pytest.approx(seconds, abs=0.06)
    driver.state, began = training(), clock.now
    with pytest.raises(NoQuorumError, match="no crew has formed"):
        Membership(driver, MACHINES[3])
    assert clock.now - began == pytest.approx(12, abs=0.06)


def test_without_terms_a_launcher_notices_an_emptied_store_and_a_missed_end(driver, crew):
    member = Membership(driver, MACHINES[3])
    crew.advance.return_value, crew.connection.add.side_effect = iteration(left=MEMBERS[:1], rejoined=True), [1, 2]
    assert [crew.publish(membership.FINISHED, job) or member.vote(YES).store_lost for job in "az"] == [True, False]
    crew.connection.add.assert_called_with(ANY, 1)
    crew.publish(membership.FINISHED, b"job".decode())
    with pytest.raises(MissedTheEndError):
        member.vote(YES)


def test_a_member_watches_the_first_and_the_one_before_it_a_few_times_a_second(clock, crew, member):
    looks = [
        clock.sleep(each) or member.look() or crew.connection.read.call_count for each in (0, 0.219, 0.002, 1000.3)
    ]
    assert looks == [1, 1, 2, 3]
    assert {each.args[0] for each in crew.peers.is_dead.mock_calls} == {MEMBERS[0], MEMBERS[2]}
    for number in (6, 8):
        crew.record.iteration = number
        clock.sleep(1)
        with pytest.raises(VoteNeededError):
            member.look()


def test_a_record_counts_only_in_its_own_iteration(crew, member):
    crew.connection.set, crew.connection.read = (values := {}).__setitem__, values.get
    member.put(plan_of())
    assert member.get(Plan, member.view.me.member) == plan_of()
    crew.advance.return_value = iteration(number=70)
    member.vote(YES)
    assert member.get(Plan, member.view.me.member) is None
    assert [
        crew.publish(membership.PROGRESS, each) or member.progress() for each in ("7", "x", "9" * 20, "9" * 21)
    ] == [7, None, None, None]


def test_the_first_member_publishes_twice_a_second_and_leaves_last(clock, driver, crew, failover, member):
    crew.advance.return_value = iteration(0)
    member.vote(YES)
    serials = [
        clock.sleep(each) or member.look() or json.loads(crew.published(IDENTITY))[0]
        for each in (0, 0.25, 0.25, 1000.5)
    ]
    assert serials == [1, 1, 2, 3]
    assert (
        json.loads(crew.published(bulletin.STATUS)).items()
        >= {"ended": False, "world_size": 8, "waiting": None}.items()
    )
    assert clock.seconds_of(member.leave, Ending(Outcome.STOPPED)) == pytest.approx(3, abs=0.03)
    assert crew.published(membership.FINISHED) is None and json.loads(crew.published(bulletin.STATUS))["ended"]
    crew.peers.is_dead = MEMBERS[1:].__contains__
    assert (
        clock.seconds_of(member.leave, Ending(Outcome.FINISHED)) == 0 and crew.published(membership.FINISHED) == "job"
    )
    failover.leave.assert_called_with(job_goes_on=False)


def test_a_failed_write_is_published_until_one_succeeds(driver, crew):
    own, driver.history.unwritten = bulletin.Bulletin(crew, driver), "x" * 2000
    for failed in (True, False):
        driver.state = driver.state.with_checkpoints(failed=failed)
        own.publish_activity()
        text = crew.published(bulletin.ACTIVITY.format(6))
        assert json.loads(text)["unwritten"] == "x" * 1000 if failed else text == ""


def test_a_late_machine_copies_the_faults_once_from_a_status_of_its_own_start(driver, crew):
    own, seen = bulletin.Bulletin(crew, driver), []
    driver.state = driver.state.with_ring(start=plan_of(pause=Pause(1, 1, 1)))
    driver.history.running(0)
    for failures, (plans, restarting) in enumerate([(4, None), (6, None), (5, 1.0), (5, None), (5, None)], 1):
        crew.publish(
            bulletin.STATUS, json.dumps({"plans": plans, "restarting": restarting, "failures": failures, "faults": []})
        )
        own.copy_faults()
        seen.append(driver.status()["failures"])
    assert seen == [0, 0, 0, 4, 4]


def test_one_machine_decides_alone_and_publishes_in_the_background(clock, driver, crew):
    own, crew.publish = alone.Alone(driver, MACHINES[0]), Mock()
    votes = do.Vote(ok=True, number=1), do.Vote(ok=False), do.Vote(ok=False, runs=True)
    assert [own.vote(each)[:3] for each in votes] == [(True, True, True), (False, True, False), (False, True, True)]
    clock.sleep(0.25)
    own.vote(votes[0])
    clock.sleep(1)
    assert own.iteration == "4" and crew.advance.call_args_list[1:] == [((True,), {"holds": True})] * 2
    assert clock.seconds_of(own.leave, None) == 0
    assert [json.loads(each.args[1])["ended"] for each in crew.publish.mock_calls] == [False] * 3 + [True]
    crew.advance = lambda: clock.sleep(99)
    assert clock.seconds_of(alone.Alone(driver, MACHINES[0]).leave, None) == 5


def test_a_vote_waits_in_slices_for_as_long_as_the_missing_members_live(clock, crew, member):
    errors = [IterationTimeoutError] * 20 + [StoreUnreachableError]

    def advance(ok, holds, timeout):
        clock.sleep(timeout.total_seconds())
        if errors:
            raise errors.pop(0)
        return iteration()

    crew.advance = advance
    assert clock.seconds_of(member.vote, YES) == pytest.approx(22.05)


def test_attention_in_the_same_iteration_is_a_joiner_and_an_empty_store_needs_a_vote(clock, crew, member):
    assert not member.has_joiner
    crew.record.attention, crew.moved_on.return_value = True, None
    member.look()
    assert member.has_joiner
    for read in (Mock(return_value=None), Mock(side_effect=StoreUnreachableError)):
        crew.connection.read = read
        clock.sleep(1)
        with pytest.raises(VoteNeededError):
            member.look()


def test_a_job_in_a_given_store_names_itself_once_and_checks_that_with_each_no(driver, crew):
    tenancy = Mock(own=None, announce=Mock(side_effect=lambda _, own: setattr(tenancy, "own", own)))
    driver.job = driver.job._replace(tenancy=tenancy)
    member = Membership(driver, MACHINES[3])
    for _ in range(2):
        member.look()
        member.vote(YES)
    assert (tenancy.own.job, tenancy.announce.call_count, tenancy.renew.call_count) == ("job", 1, 1)


def test_only_the_publisher_of_the_plan_tells_why_the_job_waits(driver, crew):
    driver.news.waiting = "x" * 500
    for publisher in ("m1", "m3", "gone", "m2"):
        assert crew.published(bulletin.STATUS) is None
        driver.state = training(2).with_recovery(plan=plan_of(Action.WAIT, publisher=publisher))
        bulletin.Bulletin(crew, driver).publish(driver.state.ring.view, ended=False)
    assert json.loads(crew.published(bulletin.STATUS))["waiting"] == "x" * 400
