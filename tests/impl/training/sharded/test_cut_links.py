"""Sharded replicas in network namespaces of their own."""

import json
import os

import pytest

from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.training.sharded.jobs import SCRIPT

pytestmark = [pytest.mark.processes, pytest.mark.long]
ADVANCE_TIMEOUT = 20


def test_a_replica_behind_a_cut_link_is_evicted_and_returns_without_a_restart_when_it_heals(job, monkeypatch):
    monkeypatch.undo()  # a fork of this process would not be in a namespace
    job.options, job.shape = {"steps": 150, "gate": 2, "waits": False, "optimizer": "SGD"}, (2, 2)

    def latest():
        return [replicas for _, replicas in sorted((e["position"], e["replicas"]) for e in job.notes("applied"))][-6:]

    with Cluster(job.folder, hosts=2) as cluster:
        cluster.fix_neighbours()
        cluster.serve()
        line = f"coxless run --sharded --store {cluster.store.endpoint(29400)} --run-id job --nnodes 2 --ranks 2"
        line += f" --advance-timeout {ADVANCE_TIMEOUT}"
        variables = {
            "OPTIONS": json.dumps(job.options),
            "FOLDER": job.folder,
            "PYTHONPATH": os.environ.get("PYTHONPATH"),
        }
        launchers = [
            host.start(f"{line} --node-rank {at} {SCRIPT}", **variables) for at, host in enumerate(cluster.hosts)
        ]
        cluster.until(lambda: latest() == [2] * 6, "both replicas train")
        cluster.cut(*cluster.hosts)
        cluster.until(lambda: latest() == [1] * 6, "one goes on", seconds=30)  # the collective timeout is twice that
        held = len(job.notes("applied"))
        # Two ranks make at most two updates a second, so the quarantine outlasts a vote.
        cluster.until(lambda: len(job.notes("applied")) > held + 4 * (ADVANCE_TIMEOUT + 3), "it goes on", seconds=90)
        cluster.heal()
        cluster.until(lambda: latest() == [2] * 6, "the other is back")
        (job.folder / "hurry").touch()
        assert [each.wait() for each in launchers] == [0, 0], cluster.logs()
        output = "".join(each.output for each in launchers)
    assert "is in quarantine" in output and "restarted" not in output
    job.check()
