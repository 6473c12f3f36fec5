"""Each shipped alert fires on the metrics of real jobs with savepoints. promtool replays them in time lapse."""

import json
import re
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest

from tests.impl.metrics.test_prometheus import EXAMPLES, needs
from tests.impl.savepoints.jobs import real_jobs
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401
from tests.impl.stores.etcd.test_etcd_space import MIB, PATIENT, lack_of_space_at, litter, small  # noqa: F401
from tests.project.tiers.polling import until

MINUTE = 0.4
"""The seconds that stand for one."""
AGES = "coxless_savepoint_age_seconds", "coxless_savepoint_interval_seconds"


def real(test):
    for mark in *real_jobs, pytest.mark.long, needs("promtool"):
        test = mark(test)
    return test


class TimeLapse:
    """Scrapes the launchers once for each minute."""

    def __init__(self, folder, launchers):
        self._folder, self.minutes = folder, []
        self._urls = [each.until(r"metrics: (\S+)\n")[1] for each in launchers]
        self.scrape(2)

    def scrape(self, minutes=1, pause=MINUTE):
        for _ in range(minutes):
            time.sleep(pause)
            self.minutes.append(dict(each for place in range(len(self._urls)) for each in self._samples(place)))

    def _samples(self, place):
        target = f'job="coxless",instance="{place}"'
        try:
            with urllib.request.urlopen(self._urls[place], timeout=60) as reply:
                page = reply.read().decode()
        except OSError:
            page = ""
        yield f"up{{{target}}}", int(bool(page))
        for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", page, re.MULTILINE):
            if not name.endswith("_bucket"):
                yield f"{name}{{{target},{labels}}}", round(float(value) * (60 / MINUTE if name in AGES else 1), 3)

    def firing(self):
        """The alerts of the last minute, each with its rank or "". promtool prints what it has not expected."""
        series = [
            {"series": name, "values": " ".join(str(each.get(name, "stale")) for each in self.minutes)}
            for name in set().union(*self.minutes)
        ]
        query = {"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{len(self.minutes) - 1}m"}
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
        (path := self._folder / "replay.yml").write_text(
            json.dumps({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": [test]})
        )
        ended = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True)
        found = set(re.findall(r'alertname="(\w+)"(?:[^}]* rank="(\d+)")?', ended.stdout + ended.stderr))
        assert bool(found) == bool(ended.returncode), ended.stdout + ended.stderr
        return found

    def fires(self, alert, rank="", meanwhile=lambda: None):
        assert until(lambda: (alert, rank) in self.firing(), alert, meanwhile=lambda: (meanwhile(), self.scrape(5)))


def test_no_alert_is_left_out_here():
    shipped = re.findall(r"- alert: (\w+)", (EXAMPLES / "alerts.yml").read_text())
    assert set(re.findall(r'\.fires\("(\w+)"', Path(__file__).read_text())) == set(shipped)


@real
def test_a_job_that_falls_ill_in_one_way_after_the_other(machines):  # noqa: F811
    folder = machines.folder
    start = machines.job("sick.py", "--nnodes 2 --metrics-port 0 --max-restarts 9 --allow-inexact", PACE="0.05")
    first, _ = launchers = start(0), start(1)
    first.commits()
    lapse = TimeLapse(folder, launchers)
    lapse.scrape(20)
    assert lapse.firing() == set()
    (folder / "slow").touch()
    lapse.fires("RankIsSlow", "1")
    waited = [value for name, value in lapse.minutes[-1].items() if name.startswith("coxless_waiting")]
    assert waited[0] > 2 * waited[1] and first.told("straggler", "suspect") == [1]
    (folder / "slow").rename(folder / "drift")
    lapse.fires("ReplicasDiffer")
    (folder / "drift").rename(folder / "loader")
    lapse.fires("TrainingStandsStill")
    lapse.fires("SavepointIsOld")
    (folder / "loader").unlink()
    for count in range(3):
        (folder / "kill").touch()
        first.until(lambda count=count: first.told("savepoint_resumed", "position")[count:])
    lapse.fires("RankRestartsOften", "1")
    lapse.scrape(20)
    assert not {"RankStandsStill", "RankIsSlow"} & dict(lapse.firing()).keys(), "a fault elsewhere adds no idle rank"
    machines.finish(*launchers)
    lapse.fires("RunIsGone")
    lapse.scrape(60, pause=0)
    lapse.fires("TargetIsDown")


@real
def test_a_rank_that_hangs_in_local_sgd_until_its_timeout(machines):  # noqa: F811
    flags = "--nproc-per-node 2 --metrics-port 0 --stall-timeout 20"
    launcher = machines.job("sick.py", flags, LAYOUT="local", SYNC_EVERY="100000")(None)
    launcher.commits()
    lapse = TimeLapse(machines.folder, [launcher])
    (machines.folder / "loader").touch()
    lapse.fires("RankStandsStill", "1")
    lapse.fires("RankWasEvicted")
    (machines.folder / "loader").unlink()
    lapse.fires("UpdatesFail")


@real
def test_a_broken_machine_a_broken_folder_and_a_full_etcd(machines, small):  # noqa: F811
    folder, machines.store = machines.folder, small.address("job")
    flags = "--savepoints --savepoint-every 10 --nnodes 1:2 --metrics-port 0 --rejoin-timeout 0"
    start = machines.job("sick.py", f"{flags} --checkpoint {folder / 'saved'}")
    launchers = start(0), start(1, BREAKS_AT="broken")
    launchers[0].commits()
    lapse = TimeLapse(folder, launchers)
    (folder / "broken").touch()
    lapse.fires("RankIsQuarantined")
    lapse.fires("MachineIsGone")
    (folder / "saved").rename(folder / "unmounted")
    (folder / "saved").touch()
    lapse.fires("CheckpointsFail")

    def top_up():
        """Etcd frees the pages of a write a little later, so the share can fall again before the launcher looks."""
        while lack_of_space_at(machines.store, timeout=PATIENT) is None:
            litter(small, MIB // 8)
            lapse.scrape()  # etcd counts a write with its next batch

    lapse.fires("StoreIsNearlyFull", meanwhile=top_up)
