"""Timelines with two ranks, ten samples a rank and steps of one second, whose losses are worked out by hand."""

import json
import math

import pytest
from bench.goodput.analysis import complaints, measure, recovery, summarize, timeline, verdict
from bench.goodput.estimates import Estimate, mean, rate, ratio, student
from bench.goodput.report import markdown
from bench.goodput.schedule import best_interval, draw


def record(commits, kills=(), every=0):
    """`commits` are (time, position, participants). Rank 1 is the one that dies; it reports a little later."""
    reports = [
        {"what": "committed", "time": time + rank / 100, "rank": rank, "position": position, "participants": size}
        | {"pid": rank * (1 + sum(kill < time for kill in kills))}
        for time, position, size in commits
        for rank in range(size)
    ]
    end = {"digest": "a", "updates": commits[-1][1], "first_loss": 2, "last_loss": 1, "state_bytes": 2**27}
    reports += [{"what": "finished", "rank": rank, "pid": 0, **end} for rank in range(2)]
    killed = [{"time": time, "rank": 1, "pid": 1 + number, "overdue": False} for number, time in enumerate(kills)]
    return {"began": 0, "ended": commits[-1][0] + 0.5, "kills": killed, "reports": reports, "checkpoint_every": every}


def steps(time, position, count, size=2):
    return [(time + step, position + step, size) for step in range(count)]


def stalled(first, second):
    """Two kills, after which nothing is committed for so many seconds more than a step."""
    commits = steps(1, 1, 5) + steps(6 + first, 6, 30) + steps(36 + first + second, 36, 30)
    return record(commits, kills=[5.5, 35.5 + first])


def losses(made):
    return measure(made, ranks=2, batch=10).losses


def test_a_stall_is_lost_once_and_for_the_kill_that_caused_it():
    assert losses(stalled(2, 3)) == pytest.approx([2, 3])


@pytest.mark.parametrize("kill", [5.1, 5.9])
def test_a_kill_that_changes_nothing_costs_nothing_wherever_it_falls_in_a_step(kill):
    assert losses(record(steps(1, 1, 20), kills=[kill])) == pytest.approx([0])


def test_four_steps_with_half_of_the_ranks_lose_two_seconds():
    made = record(steps(1, 1, 5) + steps(6, 6, 4, size=1) + steps(10, 10, 10), kills=[5.5])
    assert losses(made) == pytest.approx([2])
    assert recovery(made, ranks=2) == pytest.approx({"longest_pause_seconds": 1, "back_seconds": 4.51})


@pytest.mark.parametrize("undone", [0, 1, 3])
def test_steps_that_are_made_again_are_lost_beside_the_restart(undone):
    made = record(steps(1, 1, 5) + steps(10, 6 - undone, 20), kills=[5.5])
    assert losses(made) == pytest.approx([4 + undone])
    assert [commit.progress for commit in timeline(made["reports"], 10)][4:6] == [100, 120 - 20 * undone]


def test_a_slow_recovery_does_not_pass_for_the_undisturbed_rate():
    slow = [(5 + 2 * step, 5 + step, 2) for step in range(1, 4)]
    assert losses(record(steps(1, 1, 5) + slow + steps(12, 9, 10), kills=[5.5])) == pytest.approx([3])


def test_a_cost_in_every_step_lowers_the_goodput_and_is_not_lost_to_a_failure():
    measured = measure(record([(2 * step, step, 2) for step in range(1, 20)], kills=[9]), ranks=2, batch=10)
    assert measured.losses == pytest.approx([0])
    assert measured.samples_per_second.value == pytest.approx(10)


def test_the_error_of_the_undisturbed_step_widens_the_interval_of_equal_losses():
    uneven = [(time + 0.1 * (position % 2), position, size) for time, position, size in steps(1, 1, 30)]
    measured = measure(record(uneven, kills=[6.5, 18.5]), ranks=2, batch=10)
    assert measured.losses[0] == pytest.approx(measured.losses[1])
    assert measured.lost.error == pytest.approx(12 * measured.step.error) and measured.step.error > 0


@pytest.mark.parametrize(
    ("wrong", "complaint"),
    [
        ({"digest": "b"}, "the ranks' weights or moments differ"),
        ({"updates": 4}, "the optimizer has not made 5 updates"),
        ({"last_loss": math.nan}, "the loss has not fallen"),
        ({"pid": 7}, "a process has crashed without a kill"),
        ({"rank": 0}, "not every rank has finished"),
    ],
)
def test_a_system_that_has_not_trained_is_named(wrong, complaint):
    made = record(steps(1, 1, 5))
    assert complaints(made, ranks=2) == []
    made["reports"][-1] |= wrong
    assert complaints(made, ranks=2) == [complaint]


def raw(**records):
    return {
        "date": "2026-01-01",
        "machine": "paper",
        "torchft": None,
        "seed": 0,
        "work": {"ranks": 2, "batch": 10, "sample_seconds": 0.1},
        "schedule": {"kills": [[1, 30], [1, 30]]},
        "records": {"ddp": record(steps(1, 1, 9)), **records},
        "missing": {},
    }


def test_the_target_is_judged_against_the_peer_that_loses_least():
    run = raw(
        coxless=stalled(1, 1), torchft=stalled(10, 10), torchft_tuned=stalled(4, 4), torchft_standby=stalled(2, 2)
    )
    results = json.loads(json.dumps(run | summarize(run)))
    assert (results["best_peer"], results["verdict"]) == ("torchft_tuned", "missed")
    row = "| coxless DataParallel, standby | 1.00 (1.00 to 1.00) | 0.25 (0.25 to 0.25) | 96.8 (96.8 to 96.8) | 1.000 |"
    assert row in markdown(results)  # 30 steps in 31 seconds


def test_there_is_no_verdict_without_a_peer_or_with_diverged_weights():
    assert summarize(raw(coxless=stalled(1, 1)))["verdict"] is None
    run = raw(coxless=stalled(1, 1), torchft=stalled(10, 10))
    assert summarize(run)["verdict"] == "met"
    run["records"]["coxless"]["reports"][-1]["digest"] = "b"
    assert summarize(run)["verdict"] is None
    assert "not trained correctly" in markdown(run | summarize(run))


def test_a_verdict_says_when_the_interval_holds_the_target():
    assert verdict(0.15, 0.1, 0.25) == "met, but the interval allows either"
    assert verdict(0.3, None, None) == "missed, but the interval allows either"


def test_intervals_are_those_of_the_textbook():
    assert mean([1, 2, 3]).interval() == pytest.approx((2, 2 - 4.303 / 3**0.5, 2 + 4.303 / 3**0.5))
    assert mean([1]).interval() == (1, None, None)
    assert [student(freedom) for freedom in (11, 20, 100)] == pytest.approx([2.201, 2.086, 1.984], abs=0.001)
    assert rate([10, 50], [1, 3]) == Estimate(15, pytest.approx(2.5), 1)


def test_the_interval_of_a_ratio_follows_the_uncertain_side_and_is_open_if_that_may_be_zero():
    sure, unsure = Estimate(2, 0, 4), Estimate(4, 1 / 2.776, 4)  # 3 to 5
    assert ratio(unsure, sure) == pytest.approx((2, 3 / 2, 5 / 2))
    assert ratio(sure, unsure) == pytest.approx((1 / 2, 2 / 5, 2 / 3))
    assert ratio(sure, Estimate(1, 1, 4)) == (2, None, None)


def test_the_checkpoint_interval_is_youngs_and_at_least_one_step():
    assert best_interval(save=2, step=0.5, between_failures=100) == 40  # sqrt(2 * 2 * 100) = 20 s
    assert best_interval(save=0.01, step=5, between_failures=10) == 1


def test_a_seed_fixes_the_schedule_and_every_rank_dies_equally_often():
    first, again, other = (draw(seed, kills=6, ranks=3, gap=10, calm=1) for seed in (1, 1, 2))
    assert first == again != other
    assert sorted(rank for rank, _ in first.kills) == [0, 0, 1, 1, 2, 2]
