"""Faults that break T1 to T6 only together. Each test searches all orders of the other steps around them."""

from typing import NamedTuple

import pytest

from coxless_traces.conformance.data_parallel.system import Training
from coxless_traces.conformance.data_parallel.world import SCRIPTS, Budgets

KILL, BEHIND, AGAIN = "SIGKILL", "be left behind", "exception, steps() again"


class Fault(NamedTuple):
    """What strikes a rank, and where its machine is then."""

    rank: int
    name: str
    phase: str
    call: int
    position: int


def ends(script, *faults, ranks=2, iterations=2):
    """The worlds at the end of the runs that have these faults, as far as they can strike. Asserts T1 to T6 and L1."""
    (chosen,) = (each for each in SCRIPTS if each.name == script)
    system = Training(ranks, iterations, Budgets(*[len(faults)] * 5), scripts=[chosen])
    todo, seen, found = [(system.initial().shared, 0)], set(), {}
    while todo:
        world, struck = todo.pop()
        assert world.ghost.wrong is None
        moves = list(system.shared_steps(world))
        if all(action.note for action, _ in moves):
            assert not world.living(), "a rank waits for ever"
            found.setdefault(struck, []).append(world)
        for action, after in moves:
            if action.note:
                now = world.of(action.rank).machine
                fault = Fault(action.rank, action.name, now.phase.name, now.call, now.position)
                if faults[struck : struck + 1] != (fault,):
                    continue
            if (node := (after, struck + bool(action.note))) not in seen:
                seen.add(node)
                todo.append(node)
    return found


def saved(worlds):
    """The updates and forward passes of what the jobs have saved that exit 0."""
    return {world.ghost.saved[1][:2] for world in worlds if not any(world.processes)}


def test_a_job_that_has_finished_before_its_first_update_does_not_start_over():
    faults = Fault(0, KILL, "WORK", 1, 0), Fault(1, BEHIND, "WORK", 1, 0)
    worlds = ends("an early stop by a variable", *faults, iterations=1)[2]
    assert saved(worlds) == {(0, 1)}
    assert any(any(world.processes) for world in worlds), "a rank that is alone without the state fails"


def test_a_rank_that_was_left_behind_after_such_a_break_does_not_bind_a_job_that_has_begun_anew():
    faults = Fault(0, KILL, "SCRIPT", 1, 0), Fault(1, BEHIND, "SCRIPT", 1, 0)
    assert saved(ends("an early stop by a variable", *faults, iterations=1)[2]) == {(0, 1)}


def test_a_rank_in_its_second_loop_does_not_load_a_checkpoint_from_before_the_first_update():
    faults = Fault(0, KILL, "SYNC", 1, 0), Fault(1, BEHIND, "SYNC", 1, 0), Fault(0, "SIGTERM", "BEGIN", 0, 0)
    assert saved(ends("two phases", *faults, iterations=1)[3]) == {(2, 3)}


def test_the_ending_of_a_rank_that_was_left_behind_is_void_once_the_job_has_gone_back():
    faults = Fault(0, "exception", "APPLIED", 0, 1), Fault(0, KILL, "WORK", 1, 2), Fault(1, BEHIND, "WORK", 1, 2)
    assert saved(ends("a plain loop", *faults)[3]) == {(2, 2)}


def test_a_job_that_may_start_over_does_not_after_its_last_update():
    faults = Fault(0, KILL, "WORK", 0, 2), Fault(1, BEHIND, "WORK", 0, 2), Fault(1, "time out", "VOTE", 0, 2)
    assert saved(ends("a loop that may start over", *faults)[3]) <= {(2, 2)}


def test_a_rank_that_returns_with_the_result_after_the_end_does_not_become_a_second_first():
    faults = Fault(1, BEHIND, "WORK", 0, 2), Fault(0, KILL, "EXITED", 1, 2), Fault(1, KILL, "SYNC", 1, 2)
    assert saved(ends("a loop without restarts to wait for", *faults)[2]) == {(2, 2)}


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["SYNC", "BEGIN"])
def test_a_break_counts_once_if_the_rank_that_had_missed_it_dies(phase):
    faults = Fault(0, KILL, "VOTE", 0, 0), Fault(1, AGAIN, "COMPUTE", 0, 1), Fault(1, KILL, phase, 0, 1)
    assert saved(ends("two phases", *faults)[3]) == {(3, 4)}


def test_a_rank_that_does_not_know_the_first_does_not_publish_that_there_is_none():
    faults = Fault(0, "exception", "SCRIPT", 1, 2), Fault(1, AGAIN, "APPLY", 0, 2), Fault(1, KILL, "EXITED", 2, 3)
    assert saved(ends("a rank that is asked for fewer updates", *faults)[3]) == {(3, 3)}


def test_ranks_that_take_each_other_for_the_first_do_not_exit_0_without_saving():
    faults = Fault(0, KILL, "EXITED", 1, 2), Fault(0, BEHIND, "WORK", 1, 3), Fault(1, "exception", "VOTE", 1, 3)
    assert saved(ends("a rank that is asked for fewer updates", *faults)[3]) == {(3, 3)}


@pytest.mark.parametrize("script", [each for each in SCRIPTS if not each.is_sound], ids=lambda script: script.name)
def test_a_script_that_breaks_a_rule_fails_on_all_ranks_with_the_committed_state_saved(script):
    updates = 0 if script.refuses else 1
    assert {(world.processes, world.rescued.copy[:2]) for world in ends(script.name)[0]} == {((1, 1), (updates,) * 2)}


@pytest.mark.slow
def test_a_transfer_from_holders_that_wait_in_a_sum_does_not_tear_the_last_replica():
    faults = Fault(0, "sync fails only here", "SYNC", 0, 0), Fault(1, KILL, "SYNC", 0, 0)
    assert saved(ends("a loop without restarts to wait for", *faults, ranks=3)[2]) == {(2, 2)}
