"""Real jobs name their sick rank."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import asdict

import pytest

from coxless.cli.crew_status.command import settled_report
from coxless.cli.crew_status.source import Source
from coxless.savepoints.launcher.drivers.health import monitor, stalls, stragglers
from tests.impl.cli.test_savepoints import fits
from tests.impl.savepoints.jobs import Job, real_jobs
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401
from tests.project.tiers.polling import until

pytestmark = real_jobs
long = pytest.mark.long


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(stalls, "SHORTEST", 2.0)
    monkeypatch.setattr(stragglers, "WINDOW", 1.0)
    monkeypatch.setattr(monitor, "INTERVAL", 0.05)


@contextmanager
def running(job):
    with ThreadPoolExecutor(1) as pool:
        ended = pool.submit(job.run)
        try:
            until(lambda: len(job.steps()) > 5 or ended.done())
            assert not ended.done(), job.errors
            yield job
        except BaseException:
            job.lines.append((0, "stdout", "stop the job"))
            raise
        (job.folder / "hurry").touch()
    assert ended.result().code == 0


def status_with(address, words):
    with closing(Source(address)) as source:
        report = until(lambda: found if words in str(found := settled_report(source)) else None, words, seconds=120)
    fits("status", asdict(report))
    return report


@pytest.mark.long
@pytest.mark.parametrize("layout", ["ddp", "fsdp", "islands"])
def test_a_rank_that_hangs_or_is_slow_is_named_and_not_restarted(layout, impatient, tmp_path, caplog):
    job = Job("sick.py", 4 if layout == "islands" else 2, tmp_path, LAYOUT=layout, PACE=0.05)
    with running(job):
        address = job.supervisor.store_address
        (tmp_path / "slow").touch()
        assert status_with(address, "Slowest(rank=1").causes[-1].kind == "straggler"
        (tmp_path / "backward").touch()
        assert status_with(address, "in in_backward").waiting.ranks == (1,)
        os.mkfifo(tmp_path / "gil")
        (tmp_path / "backward").unlink()
        report = status_with(address, "in hold_the_gil")
        (tmp_path / "gil").write_text("")
    assert report.waiting.ranks == (1,) and "holds the GIL" in report.summary
    assert "in in_backward" in caplog.text and "in hold_the_gil" in caplog.text
    assert job.told("rank_failed", "rank") == []
    for each in job.events:
        if each["event"] in ("rank_stalled", "straggler"):
            fits("events", each | {"time": 0.0, "message": ""})


@long
def test_a_stopped_rank_is_named_and_so_is_one_that_hangs_in_its_loader_after_a_resume(impatient, tmp_path):
    with running(Job("sick.py", 2, tmp_path, every=2, SICK=0)) as job:
        address = job.supervisor.store_address
        (tmp_path / "stop").touch()
        assert status_with(address, "is stopped").waiting.ranks == (0,)
        (tmp_path / "loader").touch()
        os.kill(dict(job.told("rank_started", "rank", "pid"))[0], signal.SIGKILL)
        assert status_with(address, "in __getitem__").waiting.ranks == (0,)
        (tmp_path / "loader").unlink()


@long
def test_with_default_flags_all_machines_name_a_rank_that_hangs(machines):  # noqa: F811
    launchers = list(map(machines.job("sick.py", "--nnodes 2"), range(2)))
    launchers[0].commits()
    (machines.folder / "loader").touch()
    for each in launchers:
        each.until(r"(?s)rank 1 on \S+ has made no step for \d+ s, and 1 rank waits for it.* in __getitem__")
    assert status_with(machines.store, "in __getitem__").waiting.ranks == (1,)
    (machines.folder / "loader").unlink()
    launchers[1].until("the stall is over")
    machines.finish(*launchers)


@pytest.mark.long_after_first
@pytest.mark.parametrize(("drift", "sick", "kept"), [("13:weight", 2, 12), ("6:bias", 0, 4)])
def test_a_job_stops_at_a_drift_and_keeps_the_savepoint_before(drift, sick, kept, machines):  # noqa: F811
    flags = f"--nnodes 3 --savepoint-every 4 --checkpoint {machines.folder / 'saved'}"
    launchers = list(map(machines.job("sick.py", flags, DRIFT=drift, SICK=str(sick), STEPS="14"), range(3)))
    assert [(each.wait(), each.told("replicas_differ", "suspect")) for each in launchers] == [(1, [sick])] * 3
    assert max(machines.folder.glob("saved/savepoint-*")).name == f"savepoint-{kept:09}"
    assert not any(each.told("rank_failed", "rank") for each in launchers)


@long
def test_with_allow_inexact_the_job_trains_on_and_says_it_again_at_its_end(machines):  # noqa: F811
    flags = "--nnodes 2 --nproc-per-node 2 --savepoint-every 4 --allow-inexact"
    start = machines.job("sick.py", flags, DRIFT="6:bias", SICK="3")
    launchers = start(0), start(1)
    assert [(each.kind, each.ranks) for each in status_with(machines.store, "differ at").causes][-1] == ("drift", (3,))
    machines.finish(*launchers)
    for each in launchers:
        assert each.told("replicas_differ", "position") == [8]
        assert "differ at step 8: the parameters of rank 3" in each.output.splitlines()[-1]


@long
def test_a_job_stops_at_a_drift_of_a_compiled_model_on_one_machine(tmp_path):
    job = Job("sick.py", 3, tmp_path, every=4, LAYOUT="compiled", DRIFT=6, STEPS=14).run()
    assert (job.code, job.told("replicas_differ", "suspect", "position")) == (1, [(1, 8)])
    assert job.told("savepoint_committed", "position") == [4]


@long
def test_a_job_that_has_drifted_in_the_fingerprinted_step_names_a_way_out_that_works(tmp_path, caplog, monkeypatch):
    def launch(**fault):
        saved = tmp_path / "saved"
        return Job("sick.py", 2, tmp_path, every=1, checkpoint=saved, STEPS=7, **fault).run()

    assert launch(DRIFT=4).code == 1
    assert launch().code == 1 and "accept it with --allow-inexact" in caplog.text
    monkeypatch.setenv("COXLESS_EXACT", "0")
    job = launch()
    assert (job.code, job.told("savepoint_committed", "position")[-1]) == (0, 7)


@pytest.mark.long_after_first
@pytest.mark.parametrize("layout", ["local", "islands", "bypassed", "fsdp"])
def test_replicas_that_differ_on_purpose_raise_no_alarm(layout, tmp_path):
    job = Job("sick.py", 4 if layout == "islands" else 2, tmp_path, every=1, LAYOUT=layout, STEPS=7).run()
    assert (job.code, job.told("replicas_differ", "suspect"), "different" in job.errors) == (0, [], False)
    assert job.told("savepoint_committed", "position")[-1] == 7


@long
def test_local_sgd_raises_no_alarm_if_it_resumes_at_a_synchronized_step(tmp_path):
    job = Job("sick.py", 2, tmp_path, every=1, LAYOUT="local", KILL_AT=4, STEPS=7).run()
    assert (job.code, job.told("savepoint_resumed", "position"), job.told("replicas_differ", "suspect")) == (0, [3], [])
