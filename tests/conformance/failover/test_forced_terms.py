"""A forced term never shares its position with another (F3). In 0.5.0, whose model is edition 1, it could."""

from typing import NamedTuple

import pytest
from click.testing import CliRunner

from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_model.checker.system import ENVIRONMENT
from coxless_model.checker.ways import Continued
from coxless_model.failover.state import FOLDER, Budgets
from coxless_model.failover.system import Failover
from coxless_model.runs import itf
from coxless_model.testing.run import Run
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.failover.lockstep import FailoverLockstep
from coxless_traces.conformance.job_runs import replayed


class Fork(NamedTuple):
    system: Failover
    opening: list
    """The steps after which a search can visit every state."""
    end: list


def ballot(who, kind, other):
    return [(who, kind), (who, "prepare", other), (who, "accept", who), (who, "accept", other)]


def ask_folder(who):
    return [(who, "write_folder"), (who, "read_folder")]


def cut(*links):
    return ENVIRONMENT, "cut", links


FOUR, HALVES = (ENVIRONMENT, "start", (3, False)), cut((0, 2), (0, 3), (1, 2), (1, 3))
# fmt: off
FORKS = {
    "a forced ballot adopts an unforced value": Fork(
        Failover(3, 3, Budgets(link_faults=1, restarts=1)),
        [(ENVIRONMENT, "start", (2, True)), cut((0, 1), (0, 2)), (3, "add_spare", 0),
         (1, "propose"), (1, "prepare", 2), (1, "write_folder"), (0, "force"), *ask_folder(0)],
        [*ask_folder(0), (0, "accept", 0), *ballot(2, "propose", 1)],
    ),
    "a quorum adopts a forced value": Fork(
        Failover(4, 3, Budgets(link_faults=2, restarts=1)),
        [FOUR, HALVES, (4, "replace", 2), *ballot(2, "force", 3)[:-1],
         cut((0, 1), (0, 3), (0, 4), (1, 2), (2, 3), (2, 4)), (0, "propose"), (0, "prepare", 2)],
        [(0, "accept", 0), (0, "accept", 2), *ballot(1, "force", 3)],
    ),
    "both branches force a term": Fork(
        Failover(4, 4, Budgets(crashes=1, link_faults=1, restarts=2)),
        [FOUR, HALVES, (4, "replace", 2), *ballot(2, "force", 3), *ballot(0, "propose", 1),
         (1, "learn"), (0, "crash"), (5, "replace", 1)],
        [(1, "force"), (1, "accept", 1), (3, "learn", 2), (2, "propose"), (2, "accept", 2)],
    ),
}
# fmt: on
each_fork = pytest.mark.parametrize("fork", FORKS.values(), ids=FORKS)


def run_of(system, steps, draw=0):
    """draw: 0 if each forced term draws the highest number so far, -1 if the lowest."""
    run = Run(system)
    for step in steps:
        options = run.options()
        run.take([o for o in options if (o.action.rank, o.action.name, o.action.result)[: len(step)] == step][draw])
    return run


@each_fork
@pytest.mark.parametrize("draw", [0, -1])
def test_the_branches_of_a_job_have_different_positions_in_the_model_and_the_library(fork, draw):
    steps = fork.opening + fork.end
    assert run_of(fork.system._replace(edition=1), steps).failure.broken == "F3"
    run = run_of(fork.system, steps, draw)
    assert run.failure is None
    assert replayed(FailoverLockstep(), run.trace.steps) == ""


def test_a_second_forced_term_may_come_above_or_below_the_first():
    system, opening, end = FORKS["both branches force a term"]
    assert {run_of(system, opening + end, draw).state.shared.ghost.chosen[-1].host for draw in (0, -1)} == {1, 2}


@pytest.mark.long
@pytest.mark.timeout(1200)
@each_fork
def test_every_state_after_the_opening_of_a_fork_is_sound(fork):
    def searched(system):
        return explore(Continued(system, run_of(system, fork.opening).state))

    assert [each.property for each in searched(fork.system._replace(edition=1)).counterexamples] == ["F3"]
    assert searched(fork.system).verdict is Verdict.HOLDS


def test_a_trace_that_names_no_edition_replays_up_to_the_step_that_is_fixed(tmp_path):
    system, opening, end = FORKS["a forced ballot adopts an unforced value"]
    run = run_of(system._replace(edition=1), opening + end)
    file = itf.trace_file(run.system, run.trace, title="old", broken="F3", wrong=run.failure.why)
    del file.configuration["edition"]
    itf.write(tmp_path / "old.itf.json", file)
    output = CliRunner().invoke(replay, [str(tmp_path / "old.itf.json")], catch_exceptions=False).output
    assert f"step {len(opening)}, machine 0: reads all requests" in output and "The trace is of 0.5.0" in output


IN_DOUBT = Failover(4, 3, Budgets(link_faults=2, restarts=2))
SIDES = [FOUR, cut((0, 3)), *ballot(0, "propose", 1), (1, "learn"), HALVES, (4, "replace", 3)]
SIDES += [*ballot(3, "force", 2), (5, "add_spare", 3), (ENVIRONMENT, "heal")]
"""Machine 2 has accepted a forced term, and does not know that it is chosen. The other half could train with it."""


def test_a_machine_that_has_accepted_a_forced_term_ends_rather_than_join_the_other_half():
    both = [(2, "learn", 0), (0, "commit"), (2, "learn", 3), (3, "propose"), (3, "accept", 3), (2, "learn", 3)]
    assert run_of(IN_DOUBT._replace(edition=1), [*SIDES, *both, (5, "learn", 2), (3, "commit")]).failure.broken == "F1"
    actions = [each.action for each in run_of(IN_DOUBT, SIDES).options()]
    assert [each.name for each in actions if (each.rank, each.result) == (2, 0)] == ["withdraw"]
    assert replayed(FailoverLockstep(), run_of(IN_DOUBT, [*SIDES, (2, "withdraw", 0)]).trace.steps) == ""


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_every_state_with_such_a_machine_is_sound():
    assert explore(Continued(IN_DOUBT, run_of(IN_DOUBT, SIDES[:-3]).state)).verdict is Verdict.HOLDS


TAKE_OVER = Failover(3, 4, Budgets(link_faults=1, hangs=1, restarts=1))
ALONE = [(ENVIRONMENT, "start", (1, True)), cut((0, 1), (1, 2)), (1, "propose"), *ask_folder(1), (1, "accept", 1)]
ALONE += [*ask_folder(1), (1, "record"), (3, "add_spare", 0), (1, "propose"), (1, "accept", 1), (1, "record")]
ALONE += [(2, "learn", FOLDER), (3, "learn", 2)]
"""Machine 1 trains alone. Machine 2 is left out, and a new machine calls it."""


def test_a_host_that_is_replaced_while_it_is_frozen_falls_under_the_replacement_clause():
    assert "force" not in {each.action.name for each in run_of(TAKE_OVER, ALONE).options()}  # its lease holds
    forced = [(1, "freeze"), (2, "force"), *ask_folder(2), *ask_folder(2), (2, "record")]
    commits = [(2, "propose"), (2, "accept", 2), (2, "commit"), (1, "thaw"), (1, "commit")]
    run = run_of(TAKE_OVER, [*ALONE, *forced, *commits])
    assert run.failure is None and run.state.shared.ghost.presumed_dead
    assert (1, "checkpoint") not in {(each.action.rank, each.action.name) for each in run.options()}
    assert replayed(FailoverLockstep(), run.trace.steps) == ""
