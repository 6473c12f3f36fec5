"""Jobs whose store moves while the old one lives on: the simulation runs them, and validation judges the recordings."""

import json
import os
from collections import defaultdict
from functools import partial

import pytest

from coxless.protocol.values import parse_record
from coxless.runtime import permit_gate
from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.observer import Observer
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from coxless_traces.validate.verdict import validate
from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.network.job import Job

long = pytest.mark.long


def split(seed=6, loop="numbers", rank=0, message=1, lasts=15.0):
    """The rank's host stays on the old store for several heartbeat timeouts. The move comes after a vote."""
    return Task(seed, Setup(3, "moving", loop), 8.0, (Fault(5.0, "move store", rank, lasts, message),))


def decided_twice(folder):
    records = defaultdict(set)
    for file in folder.glob("rank*.jsonl"):
        for line in map(json.loads, file.read_text().splitlines()):
            if line["t"] in ("decision", "fast"):
                record = parse_record(line.get("record") or line["r"])
                records[record.iteration].add(record._replace(attention=False))
    return [number for number, each in records.items() if len(each) > 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [split, *(pytest.param(partial(split, seed, "training", 2, lasts=45.0), marks=long) for seed in (8, 2))],
    ids=["bare", "training", "the end of a training"],
)
def test_a_move_is_admitted_in_which_the_old_store_decides_once_more(tmp_path, task):
    for message in range(1, 20):  # which one follows the vote changes with the library
        (folder := tmp_path / str(message)).mkdir()
        outcome = task(message=message).run(folder)
        assert (outcome.wrong, outcome.faults, outcome.rejoined > 0) == ([], {"move store": 1}, True)
        if decided_twice(folder):
            break
    assert len(decided_twice(folder)) == 1 and validate(folder).holds


@pytest.mark.slow
def test_without_the_gate_two_groups_go_on_and_their_recording_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(permit_gate, "allows", lambda *_: True)
    assert split().run().wrong
    monkeypatch.setattr(Observer, "say", lambda *_: None)
    split().run(tmp_path)
    verdict = validate(tmp_path)
    assert len(decided_twice(tmp_path)) > 2 and verdict.word == "rejected" and verdict.broken[0].startswith("G1")


@long
@pytest.mark.parametrize(("seed", "loop"), [(2, "numbers"), (4, "training"), (6, "numbers"), (9, "training")])
def test_a_seed_with_moves_among_other_faults_breaks_nothing(seed, loop):
    assert not Task(seed, Setup(3, "moving", loop), 60.0, validated=True).run().wrong


@long
@pytest.mark.processes
@pytest.mark.parametrize("fault", ["cut off", "killed"])
def test_a_real_job_is_admitted_whose_store_has_moved(tmp_path, fault):
    with Cluster(tmp_path, hosts=3) as cluster:
        command = "coxless run --nnodes 1:3 --rdzv-backend c10d --rdzv-endpoint h0:29400 --heartbeat-timeout 3 loop.py"
        job = Job(cluster, command, COXLESS_TRACE="recorded", PYTHONPATH=os.environ.get("PYTHONPATH"))
        old, *others = cluster.hosts
        cluster.cut(old, *others) if fault == "cut off" else old.close()
        job.trains_on(1, 2, count=8)
        if fault == "cut off":
            cluster.heal()
            job.trains_on(0, 1, 2)
        job.ends_as_one_process(*(() if fault == "cut off" else (1, 2)))
    verdict = validate(cluster.folder / "recorded")
    lines = (line for file in (cluster.folder / "recorded").glob("rank*") for line in file.read_text().splitlines())
    assert len({json.loads(line)["id"] for line in lines if '"t":"store"' in line}) == 2
    assert verdict.holds and verdict.updates and not verdict.void, verdict
