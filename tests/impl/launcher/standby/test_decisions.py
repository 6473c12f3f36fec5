"""When a restart is warm."""

import math
import os
import time
from datetime import timedelta
from importlib.util import find_spec
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.launcher import supervisor
from coxless.launcher.standby import load
from coxless.launcher.standby.decisions import Facts, Phase, why_cold, why_not_started
from coxless.launcher.standby.imports import MODULES
from coxless.launcher.supervisor import Exited, Standby
from coxless.savepoints.launcher.extension import Savepoints


@pytest.mark.parametrize(
    ("facts", "why"),
    [
        (Facts(Phase.READY, True, trained=9), ""),
        (Facts(Phase.READY, True, trained=9, stale="a.py has changed"), "a.py has changed"),
        (Facts(Phase.IMPORTING, age=80.2), "the standby is still importing, 80 s after its start"),
        (Facts(Phase.ABSENT, True, trained=9), "the standby starts once a rank has imported torch"),
        (Facts(Phase.ABSENT, True, trained=4), "the standby starts after 5 s of training"),
        (Facts(Phase.ABSENT, True, trained=9, has_room=False), "a standby needs 1 GiB of free memory"),
        (Facts(Phase.ABSENT, dropped="it ended by signal 9"), "it ended by signal 9"),
    ],
)
def test_a_restart_is_warm_only_from_a_standby_that_is_ready_and_current(facts, why):
    assert why_cold(facts) == why


def test_a_standby_that_the_user_has_asked_for_waits_for_nothing():
    assert why_not_started(Facts(Phase.ABSENT, has_room=False, idle_cores=0)) == ""


def test_beside_ranks_that_take_all_cores_the_standby_waits_for_a_minute_an_idle_core_or_a_restart():
    busy = Facts(Phase.ABSENT, True, trained=59, idle_cores=0.4)
    assert why_cold(busy) == "the ranks have left no core idle for the standby's imports"
    for change in ({"trained": 60}, {"idle_cores": 1}, {"has_restarted": True}):
        assert why_not_started(busy._replace(**change)) == ""


def test_the_load_is_that_of_the_last_whole_window_of_the_same_processes(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(3))
    ranks, idle = load.RankLoad(), []
    for now, seconds in [(0, {7: 9, 8: 9}), (1, {7: 9, 8: 9}), (5, {7: 14, 8: 14}), (10, {9: 2}), (20, {9: 7})]:
        monkeypatch.setattr(load, "processor_seconds", seconds.get)
        ranks.sample(seconds, now, 4)
        idle.append(ranks.idle_cores)
    assert idle == [math.inf, math.inf, 1, 1, 2.5]


def test_the_processor_time_of_a_process_is_what_it_measures_itself():
    assert time.process_time() - 0.1 < load.processor_seconds(os.getpid()) < time.process_time() + 0.1


def test_each_module_on_the_list_exists():
    assert [name for name in (*MODULES, *Savepoints.modules) if not find_spec(name)] == []


@pytest.mark.parametrize(
    ("flags", "standby", "delay"),
    [
        ("--savepoints", Standby((), (), automatic=True), timedelta(0)),
        ("--savepoints --backoff 2 --standby-exclude a", Standby((), ("a",), automatic=True), timedelta(seconds=2)),
        ("--savepoints --no-standby", None, timedelta(0)),
        ("--savepoints --restarts 0", None, None),
        ("--standby", Standby(), timedelta(0)),
        ("--standby-import a", Standby(("a",), automatic=True), timedelta(0)),
        ("", Standby(automatic=True), timedelta(0)),
    ],
)
def test_the_flags_choose_the_standby_and_the_delay_after_a_minute_of_training(monkeypatch, flags, standby, delay):
    made = Mock(return_value=Mock(run_id="", rescued=None, **{"run.return_value": 0}))
    monkeypatch.setattr(supervisor, "Supervisor", made)
    assert CliRunner().invoke(main, ["run", "-n", "1", *flags.split(), "-m", "train"]).exit_code == 0
    given = made.call_args.kwargs
    assert (given["standby"], given["restart"].delay(Exited(0, 0, None, 9, timedelta(minutes=1)))) == (standby, delay)
