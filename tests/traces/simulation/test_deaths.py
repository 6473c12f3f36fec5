"""Deaths that no supervisor reports, and connections that close although the rank lives, in a simulated training."""

import pytest

from coxless.runtime.peers import deaths
from coxless.training.group import epoch_group
from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.sweep import Task
from tests.traces.simulation.apart import apart
from tests.traces.simulation.mutants import Mutant
from tests.traces.simulation.test_gray import SEED, TRAINING, said, struck

UNNAMED = 4
"""A seed whose job has no run_id."""

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_the_others_go_on_within_a_step_of_a_death_that_no_supervisor_reports():
    outcome = apart(struck("die", 20.0, validated=True).run)
    assert (outcome.wrong, outcome.faults) == ([], {"die": 1})
    assert float(said(outcome, ": ranks 1,2")[0].split()[0]) < 4.0 + 2.0


@pytest.mark.parametrize("seed", [SEED, UNNAMED])
def test_the_others_go_on_within_seven_seconds_of_a_machine_that_vanishes(seed):
    outcome = apart(Task(seed, TRAINING, 30.0, (Fault(4.0, "lose machine", 0, 40.0),), validated=True).run)
    assert (outcome.wrong, outcome.faults) == ([], {"lose machine": 1})
    assert float(said(outcome, ": ranks 1,2")[0].split()[0]) < 4.0 + 7.0


@pytest.mark.parametrize("kind", ["forget connections", "partition"])
def test_a_nat_that_forgets_and_an_outage_of_three_seconds_drop_nobody(kind):
    outcome = apart(struck(kind, 3.0, validated=True).run)
    assert (outcome.wrong, outcome.faults, outcome.rejoined) == ([], {kind: 1}, TRAINING.ranks)


def test_a_wrong_suspicion_loses_nothing_and_the_model_admits_it():
    faults = tuple(Fault(at, "close lines", 0, 0.5) for at in (5.5, 11.0, 16.0))
    outcome = apart(Task(SEED, TRAINING, 60.0, faults, validated=True).run)
    assert outcome.wrong == [] and said(outcome, "has closed its connections") and outcome.rejoined > TRAINING.ranks


def suspicions(seeds: range) -> tuple[list[str], int, int]:
    """What is wrong, and in how many runs a rank is suspected without and with a proxy that closes connections."""
    outcomes = [Task(seed, TRAINING, 30.0).run() for seed in seeds]
    proxies = ["close lines" in each.faults for each in outcomes if said(each, "has closed its connections")]
    return [line for each in outcomes for line in each.wrong], proxies.count(False), proxies.count(True)


def test_the_seeds_reach_both():
    wrong, deaths, closes = apart(suspicions, range(7, 15))
    assert wrong == [] and deaths and closes


CHECKS = {
    "is not reported within 1 s": Mutant(
        deaths.after, "contact.end is End.CLOSED", "False", lambda _: struck("die", 5.0)
    ),
    "nothing has closed its connections": Mutant(
        deaths.after,
        "contact.end is End.CLOSED",
        "contact.end is not End.UNANSWERED",
        lambda seed: Task(seed, TRAINING, 200.0, (Fault(5.0, "refuse peers", 0, 12.0),)),
    ),
    "is not reported within 7 s": Mutant(
        deaths._Watch._on_idle, "seconds < links.SILENT_AFTER", "True", lambda _: struck("lose machine", 40.0)
    ),
    "its heartbeat is not overdue": Mutant(
        deaths._Watch._probe,
        "heartbeats.observe(member, self._heartbeat, began)",
        "True",
        lambda _: struck("drop peers", 20.0),
    ),
    "its kernel has answered all the time": Mutant(
        deaths._Watch._probe,
        "links.answers(self._address, timeout)",
        "False",
        lambda seed: Task(
            seed, TRAINING, 30.0, (Fault(4.0, "forget connections", 0, 0.0), Fault(4.1, "freeze", 0, 20.0))
        ),
    ),
    "L4: the crew has not gone on": Mutant(
        epoch_group.make_gloo, "size > 1", "False", lambda _: struck("forget connections", 0.0)
    ),
}
"""What a check says -> a mistake that it has to notice."""


def complaint(words: str) -> str:
    with CHECKS[words].applied():
        return " ".join(CHECKS[words].task(SEED).run().wrong)


@pytest.mark.parametrize("words", CHECKS)
def test_each_check_can_fail(words):
    assert words in apart(complaint, words)
