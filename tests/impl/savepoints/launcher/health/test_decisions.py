"""Whom the launchers name, from what they have measured."""

import json
import random

import pytest
import torch

from coxless.protocol.values import LONGEST_PUBLISHED
from coxless.savepoints._internal.introspection.sampling import Frame
from coxless.savepoints._internal.pytorch.collectives import BACKWARD, NcclStatus
from coxless.savepoints.launcher.drivers.health import replicas, stalls, stragglers
from coxless.savepoints.launcher.drivers.health.board import Board
from coxless.savepoints.launcher.drivers.health.sensors import Sensor
from coxless.savepoints.messages import RUNS_AHEAD, STEP, TICK, WAITED
from coxless.savepoints.rank.client.sampler import activity_of
from coxless.savepoints.vitals import Activity, Finding, Kind, Replica, Vitals

OWN, WAITS, HELD = Activity.OWN_CODE, Activity.COLLECTIVE, Activity.LAUNCHER
host_of = "h{}".format


def at(activity, still=50.0, unchanged=30.0, in_loop=True, **counts):
    return Vitals(0, 7, 100.0, 0.0, still, unchanged, activity, tuple(counts.items()), in_loop)


def stall(*ranks):
    return stalls.find([each._replace(rank=rank) for rank, each in enumerate(ranks)], 40.0, host_of)


STALLS = {
    "in its step": ([at(WAITS, world=8), at(OWN, world=7)], (1,)),
    "not long enough": ([at(WAITS, 39), at(OWN, 39)], None),
    "evaluation on rank 0": ([at(OWN, unchanged=0), at(WAITS)], (0,)),
    "evaluation on all": ([at(OWN, unchanged=0, world=8), at(WAITS, unchanged=1, world=9)], None),
    "a chain of subgroups": ([at(WAITS, a=5), at(WAITS, a=4, b=9), at(OWN, b=8)], (2,)),
    "the same, by the counts alone": ([at(OWN, a=5), at(OWN, a=4, b=9), at(OWN, b=8)], (2,)),
    "a middle stage has sent the most": ([at(WAITS, world=9), at(OWN, world=16), at(WAITS, world=9)], (1,)),
    "in a kernel of backward": ([at(WAITS, world=9), at(WAITS, world=8), at(WAITS, world=9)], (1,)),
    "stopped": ([at(OWN), at(Activity.STOPPED)], (1,)),
    "the others wait at a savepoint": ([at(HELD), at(OWN, unchanged=0)], (1,)),
    "a long transfer": ([at(HELD, world=1), at(WAITS, world=2)], None),
    "uneven inputs": ([at(WAITS), at(OWN, 0, 0)], None),
    "nobody waits yet": ([at(OWN, 0, 0), at(OWN)], (1,)),
    "two at once": ([at(WAITS), at(OWN), at(OWN)], (1, 2)),
    "before track": ([at(WAITS), at(Activity.SET_UP, in_loop=False)], (1,)),
    "an upload after the training": ([at(OWN, in_loop=False)], None),
}


@pytest.mark.parametrize(("ranks", "suspects"), STALLS.values(), ids=STALLS)
def test_the_rank_that_the_others_wait_for_is_named(ranks, suspects):
    found = stall(*ranks)
    assert (found and found.ranks) == suspects


def test_ranks_that_wait_for_each_other_are_not_called_hung():
    assert "all wait in a collective" in stall(at(WAITS, a=2, b=1), at(WAITS, a=1, b=2)).text


@pytest.mark.parametrize("step", [0.001, 5, 6, 7, 300])
def test_the_limit_leaves_time_to_name_a_rank_within_a_minute_or_ten_steps(step):
    assert 5 * step < stalls.limit([step, 9999, step]) <= max(60, 10 * step) - 10


def findings(seed, ranks, work, seconds):
    """A job in lockstep. work: a rank's seconds in a step. Waits are sampled ten times a second."""
    chance, watch, waited = random.Random(seed), stragglers.Watch(), [0.0] * ranks
    step, left, shares = -1, 0.0, []
    for tenth in range(10 * seconds):
        if (left := left - 0.1) <= 0:
            step += 1
            times = [work(rank, step) * chance.uniform(0.9, 1.1) for rank in range(ranks)]
            left += (length := max(times) + 0.5)
            shares = [1 - each / length for each in times]
        waited = [sofar + 0.1 * (chance.random() < share) for sofar, share in zip(waited, shares, strict=True)]
        if tenth % 50 == 0:
            watch = stragglers.observed(watch, [Vitals(rank, step, tenth / 10, waited[rank]) for rank in range(ranks)])
            yield stragglers.find(watch, host_of)


@pytest.mark.parametrize(("ranks", "slow"), [(2, {0}), (3, {2}), (16, set(range(8, 16)))])
def test_a_straggler_is_named_with_its_cost_until_it_recovers(ranks, slow):
    found = list(findings(1, ranks, lambda rank, step: 1.5 if rank in slow and step < 30 else 0.5, 120))
    assert set(found[10].ranks) == slow and found[-1] is None
    assert (found[10].seconds, found[10].step_time) == pytest.approx((1.0, 2.0), rel=0.2)


def test_a_long_evaluation_on_another_rank_does_not_raise_a_stragglers_cost():
    found = findings(1, 2, lambda rank, step: 200 if (rank, step) == (0, 30) else 0.5 + rank, 400)
    assert max(each.seconds for each in found if each) == pytest.approx(1.0, rel=0.3)


@pytest.mark.parametrize(
    "work",
    [
        lambda rank, step: 0.5,
        lambda rank, step: 200 if rank == 0 and step % 100 == 50 else 0.5,
        lambda rank, step: 1.0 if rank == step % 8 else 0.5,
    ],
    ids=["even", "evaluations on rank 0", "long batches in turn"],
)
def test_an_hour_without_a_straggler_names_none(work):
    assert set(findings(2, 8, work, 3600)) == {None}


@pytest.mark.parametrize(
    ("digests", "models", "suspects"),
    [
        ("aaa", "mmm", None),
        ("baa", "mmm", (0,)),
        ("abac", "mmmm", (1, 3)),
        ("ab", "mm", (1, 0)),
        ("abab", "mnmn", None),
        ("ababac", "mnmnmn", (5,)),
        (["a", "b", ""], "mmm", None),
    ],
)
def test_the_replica_that_differs_from_most_of_its_group_is_named(digests, models, suspects):
    found = replicas.find(list(map(Replica, range(9), models, digests, strict=False)), 5, host_of)
    assert (found and found.ranks) == suspects


def test_digests_of_different_kinds_of_devices_are_not_compared():
    assert replicas.find([Replica(0, "m", "a", "cpu"), Replica(1, "m", "b", "cuda")], 5, host_of) is None


def test_a_wait_for_a_handle_is_a_collective_and_one_for_a_thread_is_none(tmp_path):
    (script := tmp_path / "train.py").write_text("handle.wait()\n")
    call = Frame("__main__", "<module>", str(script), 1)
    assert activity_of([call], on_nccl=False) is WAITS
    assert activity_of([Frame("threading", "wait", "", 1), call], on_nccl=False) is OWN
    assert [activity_of([Frame(*BACKWARD, "", 1)], on_nccl=each) for each in (False, True)] == [WAITS, OWN]


@pytest.mark.parametrize(
    ("counters", "pending"),
    [((5, -1, 4), True), ((5, -1, 5), False), ((9, 5, 4), True), ((9, 5, 5), False), (None, None)],
)
def test_the_counters_of_nccl_tell_of_a_wait_except_those_of_an_aborted_group(counters, pending, monkeypatch):
    groups = {"0": (3, -1, 2)}
    keys = "last_enqueued_collective", "last_started_collective", "last_completed_collective"

    def dump(**_):
        status = {name: dict(zip(keys, map(str, each), strict=True)) for name, each in groups.items() if each}
        return json.dumps({"pg_status": status})

    monkeypatch.setattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", dump, raising=False)
    status = NcclStatus()
    groups["1"] = counters
    assert status.is_pending() is pending
    assert status.has_start_events == bool(counters and counters[1] >= 0)


@pytest.mark.parametrize(("recorder", "pending"), [("nccl2", True), ("nccl-lazy", True), ("gloo", None)])
def test_the_newer_backends_of_nccl_have_recorders_of_their_own(recorder, pending, monkeypatch):
    def dump(backend="gloo", **_):
        return json.dumps({"pg_status": groups if backend == recorder else {}})

    groups = {}
    monkeypatch.setattr(torch._C._distributed_c10d, "_dump_fr_trace_json", dump, raising=False)
    monkeypatch.setattr(torch.distributed.distributed_c10d, "is_nccl_available", lambda: True)
    status = NcclStatus()
    groups["0"] = {"last_enqueued_collective": "1", "last_started_collective": "-1", "last_completed_collective": "0"}
    assert status.is_pending() is pending


@pytest.mark.parametrize(("runs_ahead", "slow"), [((0, 0), (0,)), ((1, 1), ()), ((1, 0), ())])
def test_waits_that_include_the_work_of_a_gpu_name_no_straggler(runs_ahead, slow):
    rows, watch = [memoryview(bytearray(128)).cast("q") for _ in range(2)], stragglers.Watch()
    sensors = [Sensor(rank, row, 0.0) for rank, row in enumerate(rows)]
    for now in range(0, 60, 5):
        for sensor, row, share, flag in zip(sensors, rows, (0.6, 0.9), runs_ahead, strict=True):
            row[TICK], row[STEP], row[WAITED], row[RUNS_AHEAD] = now, now, int(1e6 * share * now), flag
            sensor.update(now)
        watch = stragglers.observed(watch, [each.vitals for each in sensors])
    assert watch.slow == slow


def test_a_stall_is_logged_as_text_each_time_that_it_has_doubled_and_its_stack_once(caplog):
    board = Board(range(1))
    for seconds in range(40, 200, 5):
        board.post(0, Kind.HUNG, Finding(Kind.HUNG, (1,), f"{seconds}", 7, seconds, 0, ("\x1b",)), host_of, range(1))
    board.post(0, Kind.HUNG, None, host_of, range(1))
    lines = [each.partition(".")[0] for each in caplog.messages]
    assert lines == ["40", "Its stack (most recent call first):", r"  \x1b", "85", "175", "the stall is over"]


def test_the_longest_findings_take_less_than_half_of_what_the_store_allows():
    board, text = Board(range(0)), "\N{FIRE}" * 5000
    for kind in Kind:
        finding = Finding(kind, tuple(range(10**5)), text, 1, 1.0, 1.0, (text,) * 200 * (kind is Kind.HUNG))
        board.post(0, kind, finding, host_of, range(0))
    assert len(board.shown(0)) == 3 and len(json.dumps(board.shown(0))) < LONGEST_PUBLISHED / 2
