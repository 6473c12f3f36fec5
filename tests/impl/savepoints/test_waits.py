"""Each mechanism behind a slow write or a deadline, once with real processes. `lifecycle/` tests the decisions."""

import json
import os
import shutil
import signal

import pytest

from coxless.launcher.rank_process import RankProcess
from coxless.savepoints.checkpoints.parts import PartWriter
from coxless.savepoints.launcher.lifecycle import hangs
from tests.impl.savepoints.jobs import Job
from tests.project.tiers.polling import until

pytestmark = pytest.mark.processes
quick = pytest.mark.usefixtures("quick_processes")
SCRIPT = """
import os, signal, sys, time, coxless
rank, start, total = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"]), 0
{set_up}
state = coxless.track()
for step in state.range(8):
    total += step
    if (step, start) == (5, 0):
        {fault}
print("result", total)
"""
DIES = "os.kill(os.getpid(), 9)"


def job_with(folder, ranks, fault, set_up="", **given):
    (script := folder / "script.py").write_text(SCRIPT.format(set_up=set_up, fault=fault))
    return Job(script, ranks, folder, every=1, **given)


@quick
def test_savepoints_and_a_resume_go_on_during_a_write_and_the_last_step_is_written(tmp_path, monkeypatch):
    job, write = job_with(tmp_path, 1, DIES, checkpoint=tmp_path / "saved"), PartWriter.write

    def outlast_the_training(writer, saved, parts, progress, *more):
        until(lambda: progress() or job.results, "the end of the training")
        write(writer, saved, parts, progress, *more)

    monkeypatch.setattr(PartWriter, "write", outlast_the_training)
    assert (job.run().code, job.results) == (0, {0: "result 28"})
    assert job.told("savepoint_resumed", "position") == [5]
    assert json.loads((tmp_path / "saved/savepoint-000000008/manifest.json").read_text())["faults"][0] == 1


@quick
@pytest.mark.long
def test_a_checkpoint_has_the_faults_of_all_launches(tmp_path):
    assert job_with(tmp_path, 1, DIES, checkpoint=tmp_path / "saved").run().code == 0
    job, script = job_with(tmp_path, 1, DIES, checkpoint=tmp_path / "saved"), tmp_path / "script.py"
    script.write_text(script.read_text().replace("range(8)", "range(12)").replace("(5, 0)", "(10, 0)"))
    assert (job.run().code, job.results) == (0, {0: "result 66"})
    assert json.loads((tmp_path / "saved/savepoint-000000012/manifest.json").read_text())["faults"][0] == 2


@pytest.mark.long
def test_a_set_up_that_hangs_after_a_restart_shows_its_stack_and_is_restarted(tmp_path, monkeypatch):
    # These processes import coxless themselves, which installs the handler for the stacks.
    # The deadline passes once the rank is in its hang, however long its imports have taken.
    monkeypatch.setattr(hangs, "set_up_limit", lambda state: 0.1 if state.starts.begun == 2 and hung() else 1e9)
    job = job_with(tmp_path, 1, DIES, "if start == 1: print('hangs', flush=True); time.sleep(600)")

    def hung():
        return (0, "stdout", "hangs") in job.lines

    assert (job.run().code, job.results) == (0, {0: "result 28"})
    assert "has not ended its set-up" in job.told("rank_failed", "reason")[1] and "line 4 in <module>" in job.errors


@quick
def test_a_rank_whose_watchdog_reports_an_error_and_that_survives_sigkill_is_named(tmp_path, monkeypatch, caplog):
    line = "Process group watchdog thread terminated with exception: CUDA error: uncorrectable ECC error"
    job, survivors = job_with(tmp_path, 1, f"print({line!r}, file=sys.stderr); time.sleep(600)"), set()
    monkeypatch.setattr(hangs, "UNKILLABLE", 0.2)
    monkeypatch.setattr(RankProcess, "signal", lambda process, *_, **__: not survivors.add(process.pid))
    try:
        job.run()
    finally:
        for pid in survivors:
            os.kill(pid, signal.SIGKILL)
    assert job.code == 1 and "ECC error" in job.told("rank_failed", "reason")[0] and f"pid {pid}" in caplog.text
    assert [each.name for each in job.supervisor.rescued.glob("savepoint-*")] == ["savepoint-000000005"]
    shutil.rmtree(job.supervisor.rescued.parent)
