"""Hung loops and cut links in the simulated world: only the sick rank pays, and the model admits the recording."""

import pytest

from coxless.runtime.peers.evictions import Evictions
from coxless.training.health.monitor import Monitor
from coxless_traces.simulation.faults import GRAY, Fault, kinds_in, plan
from coxless_traces.simulation.run import Outcome
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from tests.traces.simulation.apart import apart
from tests.traces.simulation.mutants import Mutant

pytestmark = pytest.mark.slow

SEED = 7
"""Its steps take a second, and its timeouts are the default ones."""
TRAINING = Setup(3, loop="training")


def struck(kind: str, lasts: float, *, validated: bool = False) -> Task:
    return Task(SEED, TRAINING, 30.0, (Fault(4.0, kind, 0, lasts),), validated=validated)


def said(outcome: Outcome, words: str) -> list[str]:
    return [line for line in outcome.log if words in line]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["drop peers", "refuse peers", "cut pair"])
def test_the_others_go_on_while_a_link_is_cut(kind: str) -> None:
    outcome = apart(struck(kind, 200.0, validated=True).run)
    assert (outcome.wrong, outcome.faults) == ([], {kind: 1})
    (quarantined,) = said(outcome, "is in quarantine")
    assert "rank 0 is" in quarantined or (kind == "cut pair" and "rank 1 is" in quarantined)
    assert not said(outcome, "restarted")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["drop peers", "refuse peers", "hang"])
def test_a_short_fault_evicts_nobody(kind: str) -> None:
    outcome = apart(struck(kind, 5.0 if kind == "hang" else 3.0).run)
    assert (outcome.wrong, outcome.faults, said(outcome, "evicted")) == ([], {kind: 1}, [])


@pytest.mark.long
def test_a_hung_rank_is_evicted_and_its_supervisor_starts_it_again() -> None:
    outcome = apart(struck("hang", 100_000.0, validated=True).run)
    assert outcome.wrong == [] and said(outcome, "rank 0 is evicted")
    assert outcome.hours < 0.2


def test_the_end_of_a_job_waits_for_a_first_participant_that_returns_behind_a_cut_link():
    # The loop ends at about 17 s. While the others wait for rank 3, rank 0 loses a link and dies.
    faults = Fault(4.0, "kill", 3, 30.0), Fault(22.0, "cut pair", 0, 35.0), Fault(25.0, "kill", 0, 15.0)
    outcome = apart(Task(SEED, Setup(4, loop="training"), 30.0, faults).run)
    assert (outcome.wrong, outcome.faults) == ([], {"kill": 2, "cut pair": 1})
    assert said(outcome, "rank 0 is in quarantine") and said(outcome, "rank 0 reaches the others again")


CHECKS = {
    "L4: the crew has not gone on": Mutant(
        Monitor._step_aside, "self._abstain(mark)", "False", lambda _: struck("refuse peers", 200.0)
    ),
    "has not hung for the timeout": Mutant(
        Evictions._look_at_the_loop,
        "may_write and is_hung(note, self._waited, self.policy.hung_after)",
        "is_hung(note, self._waited, 10)",
        lambda _: struck("hang", 200.0),
    ),
}
"""What a check says -> a mistake that it has to notice."""


def complaint(words: str) -> str:
    with CHECKS[words].applied():
        return " ".join(CHECKS[words].task(SEED).run().wrong)


@pytest.mark.long
@pytest.mark.parametrize("words", CHECKS)
def test_each_check_can_fail(words: str) -> None:
    assert words in apart(complaint, words)


def test_gray_faults_are_drawn_only_where_the_library_evicts() -> None:
    assert {fault.kind for seed in range(40) for fault in plan(seed, TRAINING, 60.0)} >= set(GRAY)
    assert all(set(GRAY).isdisjoint(kinds_in(setup)) for setup in (Setup(), Setup(4, loop="training", hosts=2)))
