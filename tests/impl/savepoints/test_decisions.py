"""The pure parts of the launcher: the interval, the culprit, the owners of tensors, and the room in memory."""

import math
import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coxless.launcher import host_memory
from coxless.runtime.config import Settings
from coxless.savepoints.faults import Evidence, Raised, first_cause, raised_in
from coxless.savepoints.interval import interval, mirror_cost
from coxless.savepoints.launcher.drivers import memory, sharing
from coxless.savepoints.messages import PRIVATE


@given(st.floats(1e-4, 100), st.floats(1800, 1e7))
def test_without_failures_savepoints_take_less_than_one_percent(cost, elapsed):
    assert cost / interval(cost, elapsed, 0) < 0.007


@given(st.floats(1e-3, 100))
def test_they_take_one_percent_of_the_first_hour_besides_the_first_few(cost):
    now, count = 0.0, 0
    while now < 3600:
        now, count = now + cost + interval(cost, now, 0), count + 1
    assert (count - 3) * cost <= 36


def test_the_first_fault_of_a_young_job_repeats_no_more_than_a_later_one_unless_that_is_less_than_a_restart():
    assert interval(0.1, 30, 0) == interval(0.1, 300, 10)
    assert interval(1, 30, 0) < 2 * interval(1, 300, 10)
    assert interval(0.01, 1, 0) == 1.5


@pytest.mark.parametrize(("cost", "between_failures"), [(0.2, 60), (0.002, 3600), (5, 86400)])
def test_with_failures_no_other_interval_wastes_less(cost, between_failures):
    def waste(seconds):
        return cost / seconds + seconds / 2 / between_failures

    best = min((1.01**power / 1000 for power in range(2000)), key=waste)
    assert math.isclose(interval(cost, 7 * between_failures, 7), best, rel_tol=0.01)


@pytest.mark.parametrize(("ranks", "cores", "cost"), [(1, 1, 4), (1, 2, 4), (8, 8, 4), (8, 64, 1), (8, 128, 0.5)])
def test_a_mirror_costs_the_ranks_less_where_cores_are_spare(ranks, cores, cost):
    assert mirror_cost(4, ranks, cores) == cost


BUG = Raised("ValueError", "bad", "train.py:9", "", in_collective=False)
CLOSED = Raised("RuntimeError", "Connection closed by peer", "train.py:7", "", in_collective=True)
TIMED_OUT = CLOSED._replace(message="Timed out waiting")


@pytest.mark.parametrize(
    ("innocent", "guilty", "waited"),
    [
        ({"raised": CLOSED, "code": 1}, {"code": -signal.SIGKILL}, 0),
        ({"code": 1}, {"code": -signal.SIGSEGV}, 0),
        ({"raised": CLOSED}, {"raised": BUG}, 0),
        ({"code": -signal.SIGABRT}, {"raised": BUG}, 0),
        ({"raised": CLOSED}, {"code": 0}, 0),
        ({"raised": TIMED_OUT}, {}, 1),
        ({"code": -signal.SIGABRT, "finished": True}, {"code": 3}, 0),
    ],
)
def test_the_culprit_is_the_first_cause_and_not_the_first_to_be_seen(innocent, guilty, waited):
    assert first_cause([Evidence(0, 5, **innocent), Evidence(1, 5, **guilty)], waited).rank == 1


def test_a_rank_that_has_closed_its_group_gets_time_to_come_out_with_its_error():
    seen = [Evidence(0, 5, raised=CLOSED), Evidence(1, 5)]
    assert first_cause(seen, 5) is None
    assert first_cause(seen, 60).hung


@pytest.mark.parametrize(
    ("message", "is_own"),
    [
        ("NCCL error in: NCCLUtils.cpp:94, unhandled cuda error", True),
        ("NCCL error in: ProcessGroupNCCL.cpp:3690, invalid usage", True),
        ("NCCL error: remote process exited or there was a network error", False),
        ("CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error", False),
    ],
)
def test_an_error_of_nccl_is_the_ranks_own_only_if_no_peer_can_have_caused_it(message, is_own):
    traceback = ['  File "train.py", line 9, in <module>', f"torch.distributed.DistBackendError: {message}"]
    abort = [f"[Rank 0] Process group watchdog thread terminated with exception: {message}"]
    assert raised_in(traceback, 1).in_collective == raised_in(abort, -signal.SIGABRT).in_collective != is_own


def test_an_error_is_the_same_on_any_rank_but_not_at_another_step_and_a_kill_never_is():
    def identity(rank, step, **seen):
        return first_cause([Evidence(rank, step, **seen)], 0).identity

    assert identity(0, 5, raised=BUG) == identity(1, 5, raised=BUG._replace(message="worse"))
    assert identity(0, 5, raised=BUG) != identity(0, 6, raised=BUG)
    assert identity(0, 5, raised=BUG) != identity(0, 5, raised=BUG._replace(place="train.py:10"))
    assert identity(0, 5, code=-signal.SIGKILL) is None


@given(st.lists(st.dictionaries(st.sampled_from("abcde"), st.sampled_from("xy")), min_size=2, max_size=4))
def test_each_distinct_tensor_is_copied_once_and_by_a_rank_that_has_it(ranks):
    surveys = {
        rank: {name: (digest, 10, name == "a") for name, digest in each.items()} for rank, each in enumerate(ranks)
    }
    owners = sharing.planned(sharing.Plan(0, ({},) * len(ranks)), surveys).owners
    copied = [
        each for rank, own in enumerate(ranks) for each in own.items() if owners[rank][each[0]] in (rank, PRIVATE)
    ]
    assert sorted(copied) == sorted({each for own in ranks for each in own.items()})
    for rank, own in enumerate(ranks):
        assert all(owners[rank][name] == PRIVATE or ranks[owners[rank][name]][name] == own[name] for name in own)


def test_replicas_copy_equal_shares():
    survey = {f"{size} {moment}": ("equal", size, False) for size in (100, 300, 800) for moment in range(3)}
    owners = sharing.planned(sharing.Plan(0, ({},) * 3), dict.fromkeys(range(3), survey)).owners[0]
    assert [sum(survey[name][1] for name in survey if owners[name] == rank) for rank in range(3)] == [1200] * 3


def test_a_late_rank_shares_with_the_others_except_in_the_final_savepoint():
    survey = dict.fromkeys("abc", ("equal", 100, False))
    early = sharing.planned(sharing.Plan(0, ({},) * 3), dict.fromkeys((1, 2), survey))
    assert sharing.planned(early, dict.fromkeys(range(3), survey)).owners == ({"a": 2, "b": 1, "c": 0},) * 3
    late = sharing.planned(early, dict.fromkeys(range(3), survey), final=True)
    assert late.owners == (dict.fromkeys("abc", PRIVATE), *early.owners[1:])


def test_the_owners_of_frozen_tensors_do_not_depend_on_the_other_state():
    frozen = {f"frozen {size}": ("equal", size, True) for size in (100, 200, 300)}
    alone, beside = (
        sharing.planned(sharing.Plan(0, ({},) * 2), dict.fromkeys(range(2), frozen | others)).owners[0]
        for others in ({}, {"gradient": ("equal", 900, False)})
    )
    assert alone.items() < beside.items()


@pytest.mark.parametrize("of_the_owner", [{"a": (0, "y")}, {}, {"a": (1, "x")}])
def test_a_tensor_that_its_owner_has_not_copied_with_the_same_bits_is_noticed(of_the_owner):
    assert sharing.differing({0: of_the_owner, 1: {"a": (0, "x")}}) == ["a"]
    assert sharing.differing({0: {"a": (0, "x")}, 1: {"a": (0, "x")}}) == []


@pytest.mark.parametrize(
    ("files", "free"),
    [
        ({}, 7000 << 10),
        ({"job/memory.max": "max", "job/memory.stat": "anon 5"}, 7000 << 10),
        ({"job/step/memory.max": "1000", "job/step/memory.stat": "anon 200\nfile 700\nshmem 100"}, 600),
        ({"job/memory.max": "500", "job/memory.stat": "anon 200", "job/step/memory.max": "max"}, 250),
        ({"memory/old/memory.limit_in_bytes": "1000", "memory/old/memory.stat": "total_rss 300"}, 600),
    ],
)
def test_the_room_is_the_least_of_the_machine_and_all_cgroups_less_a_tenth(files, free, tmp_path):
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    texts["proc/meminfo"] = "MemTotal: 10000 kB\nMemAvailable: 8000 kB"
    texts["proc/self/cgroup"] = "4:memory:/old\n0::/job/step"
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert host_memory.room(tmp_path) == free


@pytest.mark.parametrize(("cpus", "free"), [("", 2000 - 600), ("72-143", 5500 - 1000)])
def test_a_numa_node_without_cpus_is_a_gpu_and_gives_no_room(cpus, free, tmp_path):
    for name, text in {
        "proc/meminfo": "MemTotal: 10000 kB\nMemAvailable: 5500 kB",
        "sys/devices/system/node/node0/cpulist": "0-71\n",
        "sys/devices/system/node/node0/meminfo": "Node 0 MemTotal: 6000 kB\nNode 0 MemFree: 2000 kB\n",
        "sys/devices/system/node/node1/cpulist": f"{cpus}\n",
        "sys/devices/system/node/node1/meminfo": "\nNode 1 MemTotal: 4000 kB\nNode 1 MemFree: 3000 kB\n"
        "Node 1 Inactive(file): 500 kB\nNode 1 HugePages_Total: 0\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert host_memory.room(tmp_path) == free << 10


def test_without_room_in_memory_or_on_a_disk_the_error_names_the_way_out(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "room", lambda: 0)
    with pytest.raises(OSError, match=r"fit neither into memory nor into a file .*missing.*TMPDIR"):
        memory.Memory([tmp_path / "missing"]).reserve(0, 0, 1 << 20)


@pytest.mark.parametrize("text", ["0", "-1", "1.5", "often", "9" * 23])
def test_a_bad_interval_is_named(text):
    with pytest.raises(ValueError, match=f"COXLESS_SAVEPOINT_EVERY='{text}' is not allowed: give a whole.*15 digits"):
        Settings({"COXLESS_SAVEPOINT_EVERY": text}).check()
