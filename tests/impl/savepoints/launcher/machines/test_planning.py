"""M1 to M3 for any reports, and what a ring of mirrors survives."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coxless.launcher.records import Machine, decoded
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.launcher.lifecycle.planning import Fallback, Limits, plan
from coxless.savepoints.records import Absence, Action, Copy, Outcome, Part, Past, Pause, Plan, Report

many = settings(max_examples=4 * settings().max_examples)
RANKS = 2
"""Of each machine."""


def parts(places):
    return tuple(Part(RANKS * each, RANKS * (each + 1)) for each in sorted(places))


def savepoint(step, machines):
    return Saved(step, step, step, RANKS * machines)


def report(place, copies, leaving=False):
    return Report(Machine(str(place), RANKS * place, RANKS), Past("job", 1, 1, RANKS), tuple(copies), leaving=leaving)


def planned(reports, fallback=None):
    return plan(reports, Limits(16 * RANKS, RANKS, 0, 0, 0), fallback or Fallback())


def held(report, saved):
    return {part for copy in report.copies if copy.saved == saved for part in copy.parts}


@st.composite
def any_reports(draw):
    """Machines with any parts of three savepoints, which jobs of any size have taken."""
    random = draw(st.randoms(use_true_random=True))
    sizes = {step: random.randint(1, 6) for step in (2, 4, 6)}

    def copy(step):
        some = set(random.choices(range(sizes[step]), k=4))
        return Copy(savepoint(step, sizes[step]), parts(some), committed=random.random() < 0.5)

    places = draw(st.lists(st.integers(0, 15), min_size=1, unique=True))
    return [report(each, map(copy, random.sample(sorted(sizes), random.randint(0, 2)))) for each in places]


@pytest.mark.slow
@many
@given(any_reports(), st.sampled_from([None, 1, 2]), st.sampled_from([None, 2]))
def test_the_newest_whole_commit_is_resumed_else_the_checkpoint_and_never_step_0(reports, checkpoint, progress):
    stored = Fallback(savepoint(checkpoint, 3), "name", parts(range(3))) if checkpoint else Fallback()
    made = planned(reports, stored._replace(progress=progress))
    commits = {copy.saved for each in reports for copy in each.copies if copy.committed}
    whole = [saved for saved in commits if len({p for r in reports for p in held(r, saved)}) * RANKS == saved.ranks]
    if whole:
        assert (made.action, made.saved) == (Action.START, max(whole))
        assert bool(made.note) == (made.saved != max(commits))
    elif checkpoint:
        assert (made.action, made.saved) == (Action.LOAD, stored.saved)
    elif commits or progress:
        assert made.ending.outcome is Outcome.FAILED and "there is no checkpoint" in made.ending.reason
    else:
        assert (made.action, made.saved) == (Action.START, None)


@pytest.mark.slow
@many
@given(any_reports(), st.sets(st.integers(0, 15)))
def test_each_part_comes_from_machines_that_have_it_and_goes_to_two_that_stay(reports, leavers):
    reports = [each._replace(leaving=int(each.machine.member) in leavers) for each in reports]
    made, by_machine = planned(reports), {each.machine: each for each in reports}
    stayers = {each.machine for each in reports if not each.leaving}
    assert {each.part for each in made.parts} == {part for each in reports for part in held(each, made.saved)}
    for part, sources, keepers in made.parts:
        assert sources and all(part in held(by_machine[made.machines[each]], made.saved) for each in sources)
        if made.action is not Action.END:
            assert len(stayers & {made.machines[each] for each in keepers}) == min(2, len(stayers))


@given(any_reports())
def test_a_plan_does_not_depend_on_the_order_of_the_reports_and_survives_the_store(reports):
    again = planned([decoded(Report, json.dumps(each)) for each in reversed(reports)])
    assert decoded(Plan, json.dumps(again)) == planned(reports)


@many
@given(st.integers(2, 16), st.data())
def test_a_ring_survives_any_losses_but_of_two_neighbours_and_only_replacements_fetch(size, data):
    lost, saved = data.draw(st.sets(st.integers(0, size - 1), max_size=size - 1)), savepoint(1, size)
    ring = [Copy(saved, parts({each, (each - 1) % size})) for each in range(size)]
    made = planned([report(each, [] if each in lost else [ring[each]]) for each in range(size)])
    if any((each + 1) % size in lost for each in lost):
        assert "lost with a machine and its mirror" in made.ending.reason
    else:
        assert (made.action, made.saved) == (Action.START, saved)
        assert {keeper for each in made.parts for keeper in each.keepers if keeper not in each.sources} == lost


def test_a_machine_that_comes_back_with_parts_of_a_lost_savepoint_does_not_spoil_a_hand_over():
    since_the_checkpoint, lost = Copy(savepoint(5, 1), parts({0})), Copy(savepoint(9, 3), parts({1, 2}))
    made = planned([report(0, [since_the_checkpoint], leaving=True), report(2, [lost])])
    assert (made.saved, [each.keepers for each in made.parts]) == (since_the_checkpoint.saved, [(1,)])


def woken(absence, checkpoints=True):
    """One machine of two, with all of step 2."""
    own = report(0, [Copy(savepoint(2, 2), parts([0, 1]))])
    return own._replace(
        past=Past("job", 1, 2, 2 * RANKS), pause=Pause(2, 0, 0), absence=absence, checkpoints=checkpoints
    )


@pytest.mark.parametrize("absence", [Absence.LEFT_BEHIND, Absence.STORE_LOST])
@pytest.mark.parametrize("newcomers", [[], [report(1, [])]])
def test_old_memory_wins_neither_over_a_newer_checkpoint_nor_over_a_folder_that_cannot_be_read(absence, newcomers):
    reports = [woken(absence), *newcomers]
    made = [planned(reports, Fallback(savepoint(step, 2), "name", parts([0, 1]))) for step in (1, 8)]
    assert [(each.action, each.saved.step) for each in made] == [(Action.START, 2), (Action.LOAD, 8)]
    unread = planned(reports, Fallback(error="no answer", unread=True))
    assert (unread.ending.outcome, unread.saved.step) == (Outcome.FAILED, 2)


def test_a_machine_that_returns_to_a_running_job_needs_no_look_at_the_folder():
    stayed = woken(Absence.NONE)._replace(machine=Machine("1", RANKS, RANKS))
    assert plan([woken(Absence.LEFT_BEHIND), stayed], Limits(2 * RANKS, RANKS, 0, 0, 0)).action is Action.START


def test_half_a_job_without_a_folder_does_not_shrink_in_a_store_that_has_lost_its_data():
    alone, limits = woken(Absence.STORE_LOST, checkpoints=False), Limits(2 * RANKS, RANKS, 0, 0, 600)
    assert "waits for up to 600 s: the store has lost its data" in plan([alone], limits).note
    assert plan([alone._replace(waited=600)], limits).ending.outcome is Outcome.FAILED
    assert planned([alone, report(1, [])]).action is Action.START


def test_only_a_new_launch_takes_the_faults_of_a_checkpoint():
    stored = Fallback(savepoint(4, 1), "name", parts([0]), faults=FaultHistory(3, 900.0))
    new = report(0, [])
    assert planned([new], stored).past.earlier_faults == (3, 900)
    running = new._replace(past=planned([new]).past)
    assert (again := planned([running], stored)).action is Action.LOAD and again.past.earlier_faults == (0, 0)


def test_a_checkpoint_with_the_lost_parts_is_completed_from_memory_in_one_attempt():
    old, new = savepoint(2, 4), savepoint(6, 4)
    reports = [report(0, [Copy(new, parts({3, 0}))]), report(1, [Copy(new, parts({0, 1}))]), report(2, [])]

    def having(*places):
        return Fallback(old, "old", parts(range(4)), incomplete=tuple((new, each) for each in parts(places)))

    first = planned(reports, having(1, 2))
    assert (first.completes, first.saved, first.delay) == (True, new, 0)
    assert [part for part, _ in first.uploads] == list(parts({0, 3}))
    assert all(part in held(reports[place], new) for part, place in first.uploads)
    after_a_failed_upload = [each._replace(past=first.past) for each in reports]
    for made in (planned(after_a_failed_upload, having(1, 2)), planned(reports, having(0, 1))):
        assert (made.action, made.saved, made.completes) == (Action.LOAD, old, False)
