"""Timelines with two ranks, ten samples a rank and steps of one second, whose losses are worked out by hand."""

import json
import math

import pytest
from bench.goodput.analysis import checkpoint_cost, complaints, measure, milestones, recovery, summarize, timeline
from bench.goodput.estimates import Estimate, mean, rate, ratio, student
from bench.goodput.report import PEERS, comparison, headline, markdown
from bench.goodput.schedule import aim, best_interval, draw, regular
from bench.publish import goodput, lacks


def record(commits, kills=()):
    """`commits` are (time, position, participants). Rank 1 is the one that dies; it reports a little later."""
    reports = [
        {"what": "committed", "time": time + rank / 100, "rank": rank, "position": position, "participants": size}
        | {"pid": rank * (1 + sum(kill < time for kill in kills))}
        for time, position, size in commits
        for rank in range(size)
    ]
    end = {"digest": "a", "updates": commits[-1][1], "first_loss": 2, "last_loss": 1}
    reports += [{"what": "finished", "time": commits[-1][0] + 1, "rank": rank, "pid": 0, **end} for rank in range(2)]
    killed = [{"time": time, "rank": 1, "pid": 1 + number, "overdue": False} for number, time in enumerate(kills)]
    return {
        **{"setting": "stress", "system": "data_parallel", "title": "DDP, 108 MiB", "date": "2026-01-01"},
        **{"machine": "2 cores", "work": {"ranks": 2, "batch": 10, "sample_seconds": 0.1, "sharded": False}},
        **{"schedule": {"kills": [[1, 30]], "steady": False}, "reference": [[1, 1], [1, 1]], "turns": []},
        **{"began": 0, "ended": commits[-1][0] + 0.5, "kills": killed, "reports": reports},
        **{"checkpoints": {}, "saves": []},
    }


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


def test_each_point_of_a_restart_is_that_of_its_last_new_process():
    def start(rank, late):
        points = [(11, {"what": "imported", "process_began": 10.5 + late}), (12, {"what": "stepping"})]
        points += [(13 + step, {"what": "committed", "position": 4 + step}) for step in range(3)]
        return [{"time": time + late, "rank": rank, "pid": 10 + rank, **details} for time, details in points]

    survivor = [{"what": "committed", "time": time, "rank": 2, "pid": 2, "position": 5} for time in (9, 19)]
    made = {"reports": [*survivor, *start(0, 0), *start(1, 0.25)], "exits": [3, 10.125, 10.25, 25]}
    expected = {"exited": 0.25, "started": 0.75, "imported": 1.25, "stepping": 2.25, "committed": 3.25}
    assert milestones(made, 10, 20) == expected | {"caught up": 4.25}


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
        ({"pid": 7}, "a process has ended without a kill"),
        ({"rank": 0}, "not every rank has finished"),
    ],
)
def test_a_system_that_has_not_trained_is_named(wrong, complaint):
    made = record(steps(1, 1, 5))
    assert complaints(made, ranks=2) == []
    made["reports"][-1] |= wrong
    assert complaints(made, ranks=2) == [complaint]


def test_a_resume_that_gives_a_step_another_loss_is_named():
    made = record(steps(1, 1, 5) + steps(10, 5, 3), kills=[5.5])
    for report in made["reports"][:-2]:
        report["loss"] = 1 / report["position"]
    assert complaints(made, ranks=2) == []
    made["reports"][10]["loss"] *= 1.01
    assert complaints(made, ranks=2) == ["a repeated step had another loss"]


def results(**records):
    return json.loads(json.dumps({"cells": [summarize(made | {"system": key}) for key, made in records.items()]}))


def minute(lost, reference=((1, 1), (1, 1)), plain=(1, 1)):
    """Two turns of five steps, a kill that undoes them, and a minute later one that costs so many seconds."""
    commits = steps(1, 1, 11) + steps(20, 2, 60 - lost) + steps(80, 62 - lost, 2)
    schedule = {"kills": [[1, 60], [1, 0]], "steady": True}
    turns = [{"plain": [step], "span": span} for step, span in zip(plain, ([1, 6], [6, 11]), strict=True)]
    changes = {"setting": "ddp-108m", "schedule": schedule, "turns": turns, "reference": reference}
    return record(commits, kills=[11.5, 79.5 - lost]) | changes


def test_the_first_kill_of_a_steady_schedule_only_opens_the_measurement():
    cell = summarize(minute(lost=6))
    assert (cell["without_kills"][0], cell["with_kills"], cell["kills"]) == (1, (pytest.approx(0.9), None, None), 1)


def test_each_turn_is_compared_with_the_plain_steps_before_and_after_it():
    value, low, high = summarize(minute(lost=6, plain=[0.8, 1], reference=[[0.9, 0.9]] * 2))["without_kills"]
    assert (value, high - low) == pytest.approx(((0.9 + 0.95) / 2, 12.706 * 0.05))


def test_the_kills_are_compared_with_the_blocks_around_them_and_a_drift_is_named():
    cell = summarize(minute(lost=6, reference=[[1 / 1.1] * 20, [1 / 1.3] * 20]))
    assert cell["with_kills"][0] == pytest.approx(0.9 / 1.2)
    assert cell["disturbed"] == ["the plain script's step changed by -15%"]


def test_a_cell_is_disturbed_by_other_processes_and_not_by_the_scatter_of_its_steps():
    scattered = minute(lost=6, reference=[[0.8, 1.2], [0.9, 1.3]])
    assert summarize(scattered)["disturbed"] == []
    assert summarize(scattered | {"foreign_load": 0.2})["disturbed"] == ["other processes took 20% of the machine"]


def test_the_table_shows_that_a_peer_is_ahead():
    run = results(track=minute(6, [[0.95, 0.95]] * 2, [0.95] * 2), async_save=minute(3))
    text = markdown({"cells": [cell | {"kills": 2} for cell in run["cells"]]})
    assert "| DDP, 108 MiB, no kill | 95.0 (95.0 to 95.0) | 100.0 (100.0 to 100.0) |" in text
    assert "| DDP, 108 MiB, a kill each minute | 85.5 | 95.0 |" in text
    assert lacks(text) == []


def test_a_single_kill_gives_no_figure():
    text = markdown(results(track=minute(6), async_save=minute(3)))
    assert "no kill" in text and "each minute" not in text


def test_a_system_that_is_mostly_late_gets_only_the_time_of_its_restart():
    run = results(default=stalled(1, 1), dlrover=stalled(2, 2), torchft=stalled(4, 4))
    run["cells"][1] |= {"overdue": 2, "back_seconds": 13}
    text = " ".join(markdown(run).split())
    assert "| DLRover | - | - | 1.000 | 3.0 | 13.0 |" in text and 'the best peer, "torchft, tuned"' in text


def test_the_headline_shows_the_default_flags_beside_each_peer_and_needs_enough_kills():
    def told(run, **changes):
        return " ".join(headline({"cells": [cell | {"kills": 20} | changes for cell in run["cells"]]}, "").split())

    peers = dict.fromkeys(PEERS, stalled(2, 2))
    run = results(default=stalled(10, 10), track=stalled(1, 1), data_parallel=stalled(1, 1), **peers)
    with pytest.raises(ValueError, match="has 2 kills"):
        headline(run, "")
    assert ": 75 % with savepoints" in told(run)  # 30 steps in 40 s
    assert told(run).count("94 % with") == 3 and "97 %" not in told(run) and "has not been measured" in told(run)
    assert "(not back between two kills) with DLRover" in told(run, overdue=11, back_seconds=13)
    both = told(results(default=stalled(10, 10), data_parallel_default=stalled(1, 1), **peers))
    assert ": 97 % with `DataParallel`, 75 % with savepoints" in both and "has not been measured" not in both


def test_the_comparison_has_a_column_for_the_systems_that_ran_with_a_large_state():
    small = results(default=stalled(10, 10), **dict.fromkeys(PEERS, stalled(2, 2)))["cells"]
    large = results(default=stalled(30, 30) | {"setting": "stress-1g", "title": "DDP, 1 GiB"})["cells"]
    text = comparison(small, large)
    assert "| goodput, % (DDP, 1 GiB, 2 kills 30 s apart) |" in text
    assert "| 75 (75 to 75) | 10.0 (10.0 to 10.0) | 50 (50 to 50) |" in text  # 30 steps in 60 s
    assert text.count("| 2.0 (2.0 to 2.0) | - |") == 3
    late = comparison([cell | {"overdue": 2, "back_seconds": 13} for cell in small], [])
    assert "| DLRover | not back between two kills | a restart takes 13.0 |" in late


def test_the_loss_per_failure_is_compared_with_the_peer_that_loses_least():
    peers = {"torchft_defaults": stalled(10, 10), "torchft": stalled(4, 4), "torchft_standby": stalled(2, 2)}
    text = " ".join(markdown(results(default=stalled(1, 1), **peers)).split())
    assert (
        "| savepoints, default flags | 96.8 (96.8 to 96.8) | 1.00 (1.00 to 1.00) | 1.000 |" in text
    )  # 30 steps in 31 s
    assert '0.25 (0.25 to 0.25) times as much as the best peer, "torchft, tuned".' in text


def test_a_system_with_diverged_weights_has_no_figure_and_the_run_no_headline():
    diverged = stalled(1, 1)
    diverged["reports"][-1]["digest"] = "b"
    run = results(default=diverged, **dict.fromkeys(PEERS, stalled(10, 10)))
    assert "with_kills" not in run["cells"][0] and "has **failed**" in markdown(run)
    with pytest.raises(ValueError, match="has failed"):
        headline(run, "")


def test_figures_of_loops_that_log_no_mean_loss_say_so():
    made, label = stalled(1, 1), "without the logged mean loss"
    assert label in " ".join(markdown(results(default=made)).split())
    made["reports"] = [report | {"mean_loss": 1} for report in made["reports"]]
    assert label not in " ".join(markdown(results(default=made)).split())


def test_a_smoke_test_is_not_published(tmp_path):
    (new := tmp_path / "goodput.json").write_text(json.dumps(results(default=minute(6) | {"title": "DDP, tiny"})))
    with pytest.raises(ValueError, match="smoke test"):
        goodput(new)


@pytest.mark.parametrize(("later", "cost"), [((3.5, 5), 1), ((2.9, 3.8), 0.25)], ids=["slowed steps", "the pause"])
def test_a_checkpoint_costs_what_the_steps_during_its_write_take_longer(later, cost):
    reports = record([(1, 1, 2), (2, 2, 2), (later[0], 3, 2), (later[1], 4, 2)])["reports"]
    reports += [{"what": "paused", "position": 2, "seconds": 0.25}, {"what": "saved", "position": 2, "time": 3.7}]
    assert checkpoint_cost(reports, 2, step=1) == pytest.approx((cost, 1.7))


def test_the_kills_of_a_steady_schedule_are_spread_evenly_between_two_saves():
    schedule = regular(0, kills=2, ranks=3, gap=60)
    assert [gap for _, gap in schedule.kills] == [60, 60, 0]
    assert [aim([10, 18, 26, 34], 61, schedule.phase(number)) for number in range(2)] == [60, 64]
    assert aim([10], 61, 0.5) == 61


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
    assert best_interval(save=2, step=0.5, between_failures=100, write=32) == 60


def test_a_seed_fixes_the_schedule_and_every_rank_dies_equally_often():
    first, again, other = (draw(seed, kills=6, ranks=3, gap=10, calm=1) for seed in (1, 1, 2))
    assert first == again != other
    assert sorted(rank for rank, _ in first.kills) == [0, 0, 1, 1, 2, 2]


def test_a_repeated_step_is_a_new_commit_even_if_the_killed_rank_had_not_reported_it():
    step = {"what": "committed", "position": 1, "participants": 2}
    events = [(step, 0), ({"what": "imported"}, 0), ({"what": "imported"}, 1), (step, 1), (step, 0)]
    reports = [event | {"rank": rank, "time": time} for time, (event, rank) in enumerate(events)]
    assert [commit.time for commit in timeline(reports, 1)] == [0, 3]
