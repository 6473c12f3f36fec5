"""Jobs that fail start after start: only a broken machine is left out, and no job tries for ever."""

from collections import Counter
from itertools import combinations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless.launcher.records import Machine
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.faults import OF_A_COLLECTIVE
from coxless.savepoints.launcher.lifecycle.blame import cut_off
from coxless.savepoints.launcher.lifecycle.planning import Fallback, Limits, plan
from coxless.savepoints.records import Action, Copy, Failure, Outcome, Part, Past, Report

many = settings(max_examples=4 * settings().max_examples)
SIZES, RESTARTS = st.integers(2, 8), st.integers(0, 3)
SIGNAL = ""
KINDS = st.sampled_from(["ValueError", SIGNAL])


class Job:
    """Machines with one rank each. A machine that is left out is not replaced."""

    def __init__(self, size, restarts, absent=()):
        self.limits, self.restarts = Limits(size, 1, 0, 0, 0), restarts
        self.present = [each for each in range(size) if each not in absent]
        self.left_out, self.used, self.copies = [], Counter(), ()
        self.past, self.order, self.step = Past("job"), [], 0
        self.fail({})

    def save(self):
        self.step += 1
        parts = tuple(Part(rank, rank + 1) for rank in range(len(self.order)))
        self.copies = (Copy(Saved(self.step, self.step, self.step, len(parts)), parts),)

    def fail(self, kinds):
        """End the start with these failures, by machine, and plan until the next start or the end."""
        while True:
            made = plan([self._report(each, kinds) for each in self.present], self.limits, Fallback())
            if made.cause is not None and made.past.trial is None:
                self.used[int(made.cause.member)] += 1
            self.left_out += [int(member) for member, _ in made.departures]
            self.present = [each for each in self.present if each not in self.left_out]
            self.past, self.ending = made.past, made.ending
            self.order = [each.first_rank for each in made.machines if made.action is Action.START]
            if not made.departures:
                return

    def _report(self, machine, kinds):
        ran, failure = machine in self.order, None
        if ran and kinds:
            kind, delay = kinds.get(machine, "lost a peer"), 0.0 if self.used[machine] < self.restarts else None
            lateness = 1 if machine in kinds else 4
            failure = Failure(str(machine), self.order.index(machine), kind or "crashed", kind, lateness, delay)
        return Report(Machine(str(machine), machine, 1), self.past, self.copies, ran=ran, failure=failure)

    def run(self, failures):
        """Start until the job ends or nothing fails. Each restart may be followed by a trial."""
        for _ in range(2 * (self.restarts + 2) * self.limits.full):
            if self.ending or not (kinds := failures()):
                return
            self.fail(kinds)
        raise AssertionError("the job still tries")


@pytest.mark.slow
@many
@given(SIZES, RESTARTS, KINDS, st.sets(st.integers(0, 7), min_size=1), st.booleans())
@example(8, 3, "ValueError", set(range(8)), False)
def test_a_bug_of_some_ranks_or_of_all_ends_the_job_and_leaves_out_no_machine(size, restarts, kind, ranks, saves):
    job = Job(size, restarts)
    if saves:
        job.save()
    job.run(lambda: {job.order[rank % len(job.order)]: kind for rank in ranks})
    assert (job.left_out, job.ending.outcome) == ([], Outcome.FAILED)


@pytest.mark.slow
@many
@given(SIZES, RESTARTS, st.integers(0, 7), st.lists(st.tuples(st.sampled_from(["A", "B", SIGNAL]), st.booleans())))
@example(2, 3, 0, [("A", False), ("B", False), ("B", False), ("A", True), ("A", False)])
def test_a_rank_that_fails_in_several_ways_between_savepoints_leaves_out_no_machine(size, restarts, rank, starts):
    job = Job(size, restarts)
    for kind, saves in starts:
        if not job.ending:
            if saves:
                job.save()
            job.fail({job.order[rank % size]: kind})
            assert not job.left_out


@pytest.mark.slow
@many
@given(st.integers(3, 8), st.integers(0, 7), st.integers(0, 7), st.integers(0, 2))
@example(3, 0, 0, 1)
def test_a_bug_of_a_rank_leaves_out_no_machine_although_the_job_grows(size, late, rank, joins_after):
    job = Job(size, 3, absent=[late % size])

    def bug():
        return {job.order[rank % (size - 1) % len(job.order)]: "ValueError"}

    for _ in range(joins_after):
        job.fail(bug())
    job.present.append(late % size)
    job.run(bug)
    assert (job.left_out, job.ending.outcome) == ([], Outcome.FAILED)


@pytest.mark.slow
@many
@given(SIZES, st.integers(1, 3), st.data())
def test_a_broken_machine_is_left_out_however_it_fails_and_the_job_goes_on(size, restarts, data):
    job, broken = Job(size, restarts), data.draw(st.integers(0, size - 1))
    job.run(lambda: {each: data.draw(st.sampled_from(["A", "B", SIGNAL])) for each in job.order if each == broken})
    assert (job.left_out, job.ending, len(job.order)) == ([broken], None, size - 1)


@pytest.mark.slow
@many
@given(SIZES, st.integers(1, 3), KINDS, st.data())
def test_up_to_half_of_the_machines_are_left_out_if_they_are_broken_alike(size, restarts, kind, data):
    job, broken = Job(size, restarts), data.draw(st.sets(st.integers(0, size - 1), min_size=1, max_size=size // 2))
    job.run(lambda: dict.fromkeys(broken.intersection(job.order), kind))
    assert (job.left_out, job.ending) == (sorted(broken), None)


@pytest.mark.slow
@many
@given(SIZES, RESTARTS, st.randoms(use_true_random=True))
def test_every_sequence_of_failures_without_progress_ends(size, restarts, random):
    job, kinds = Job(size, restarts), [SIGNAL, *map(str, range(random.choice([0, 2, 50])))]
    job.run(lambda: {each: random.choice(kinds) for each in random.choices(job.order, k=random.randint(1, 3))})
    assert job.ending.outcome is Outcome.FAILED


def cut_by(size, links):
    def report(own):
        unreachable = tuple((str(other), "timeout") for one, other in links if one == own)
        return Report(Machine(str(own), own, 1), Past("job"), unreachable=unreachable)

    return set(map(int, cut_off([report(each) for each in range(size)])))


@many
@given(st.sets(st.sampled_from(list(combinations(range(6), 2)))))
def test_the_machines_that_stay_reach_each_other_and_each_that_goes_has_a_cut_link(links):
    gone = cut_by(6, links)
    assert all(gone.intersection(link) for link in links)
    assert gone <= {each for link in links for each in link}
    assert len(gone) <= min(len(links), 5)


@given(st.permutations(range(6)), st.integers(2, 5))
def test_a_machine_that_two_others_do_not_reach_goes_alone(machines, count):
    assert cut_by(6, [(other, machines[-1]) for other in machines[:count]]) == {machines[-1]}


def test_a_rank_that_loses_its_peers_when_the_job_restarts_for_a_new_machine_is_no_culprit():
    job = Job(3, restarts=0, absent=[2])
    job.save()

    def planned(lateness, machines):
        failure = Failure("1", 1, "has raised RuntimeError", "error", lateness, delay=None)
        reports = [job._report(each, {})._replace(failure=failure if each == 1 else None) for each in range(machines)]
        return plan(reports, job.limits, Fallback())

    grown = planned(OF_A_COLLECTIVE, machines=3)
    assert (grown.action, grown.cause, grown.past.size) == (Action.START, None, 3)
    assert planned(OF_A_COLLECTIVE, machines=2).cause.rank == planned(1, machines=3).cause.rank == 1


def test_an_error_of_all_ranks_ends_the_job_at_its_second_time_whatever_restarts_are_left():
    job = Job(4, restarts=9)
    job.fail(dict.fromkeys(job.order, "ValueError"))
    assert job.ending is None
    job.fail(dict.fromkeys(job.order, "ValueError"))
    assert job.ending.outcome is Outcome.FAILED
