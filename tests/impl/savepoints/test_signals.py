"""A job that a signal stops loses no step, and the next one does not inherit the stop."""

import os
import re
import signal
import subprocess
import sys

import psutil
import pytest

from tests.impl.savepoints.jobs import SCRIPTS, Job, real_jobs, unmodified
from tests.project.tiers.polling import until

pytestmark = real_jobs


@pytest.mark.long
@pytest.mark.parametrize("flag", ["attribute", "global", "list", "tensor"])
def test_what_the_scripts_handler_assigns_is_not_resumed(flag, tmp_path, caplog):
    settings = {"checkpoint": tmp_path / "saved", "FLAG": flag}
    first = Job("handlers.py", 1, tmp_path, every=3, SIGUSR1=1, **settings).run()
    assert (first.code, first.steps()[-1]) == (0, 20), first.errors
    assert max((tmp_path / "saved").glob("savepoint-*")).name == "savepoint-000000020"
    second = Job("handlers.py", 1, tmp_path, **settings).run()
    assert (second.code, second.results, second.errors) == (0, unmodified("handlers.py", 1), "")
    assert second.steps()[0] > 12


@pytest.mark.long
def test_sigterm_to_all_processes_saves_the_next_step_and_then_calls_the_scripts_handler_once(tmp_path):
    saved, variables = tmp_path / "saved", {"FLAG": "attribute", "WORKERS": "1"}
    flags = ["--ranks", "1", "--savepoint-every", "1000", "--checkpoint", saved, "--grace", "60"]
    command = [sys.executable, "-m", "coxless", "run", *flags, SCRIPTS / "handlers.py"]
    environment = os.environ | variables | {"SLOW": "1", "FOLDER": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        until(lambda: (tmp_path / "slow").exists() or job.poll() is not None)
        processes = psutil.Process(job.pid).children(recursive=True)
        assert len(processes) >= 3  # the store, the rank and its worker
        for each in (*processes, job):
            each.send_signal(signal.SIGTERM)
        log = job.communicate()[0]
    assert (job.returncode, log.count("handled")) == (143, 1), log
    step = int(re.search(r"checkpoint of step (\d+)", log)[1])
    assert log.index(f"step {step}\n") < log.index("handled") < (log + f"step {step + 2}\n").index(f"step {step + 2}\n")
    second = Job("handlers.py", 1, tmp_path, checkpoint=saved, **variables).run()
    assert second.code == 0, second.errors
    assert (second.results, second.steps()[0]) == (unmodified("handlers.py", 1, **variables), step + 1)


INTERRUPTED = """
import os, signal, time, coxless
try:
    for step in coxless.track().count():
        if step == 3:
            os.kill(os.getppid(), signal.SIGINT)
        time.sleep(0.01)
except KeyboardInterrupt:
    print("exported after", step + 1)
finally:
    print("cleaned up")
"""


def test_ctrl_c_saves_the_next_step_and_then_raises_keyboard_interrupt_in_the_script(tmp_path):
    (tmp_path / "train.py").write_text(INTERRUPTED)
    command = [sys.executable, "-m", "coxless", "run", "--ranks=1", "--checkpoint=saved", "--grace=60", "train.py"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    step = int(max(tmp_path.glob("saved/savepoint-*")).name.partition("-")[2])
    assert ended.returncode == 130, ended.stderr
    assert f"exported after {step}\n" in ended.stdout and "cleaned up" in ended.stdout
