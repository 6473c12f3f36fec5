"""While its ranks train, the supervisor sleeps until something happens."""

import sys
from datetime import timedelta

import pytest

from coxless.launcher import supervisor as supervising
from coxless.launcher.supervisor import Supervisor, backoff
from coxless.savepoints.launcher.extension import Savepoints
from coxless.savepoints.launcher.rank_group import RankGroup

SCRIPT = """
import atexit, os, sys, time, torch, coxless

atexit.register(lambda: hasattr(sys, "last_value") and time.sleep(3600))  # so only its message tells of the error
for step in coxless.track(torch.nn.Linear(1, 1)).count():
    time.sleep(0.01)
    assert not os.path.exists(sys.argv[1])
"""


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize(("cause", "code"), [("kill", 1), ("error", 1), ("stop", 143)])
def test_savepoints_need_no_poll_and_a_fault_or_a_stop_ends_the_sleep(cause, code, tmp_path, monkeypatch):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    sleeps, at_savepoints, wait = [], [], RankGroup.wait
    monkeypatch.setattr(supervising, "_CALM_TICK", 3600)
    monkeypatch.setattr(RankGroup, "wait", lambda group, seconds: (sleeps.append(seconds), wait(group, seconds)))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def on_event(event):
        if event.name == "savepoint_committed" and sleeps and len(at_savepoints) < 3:
            at_savepoints.append(len(sleeps))
            if len(at_savepoints) == 3:
                actions[cause]()

    supervisor = Supervisor(
        [sys.executable, str(script), str(tmp_path / "fail")],
        ranks=1,
        extension=Savepoints,
        restart=backoff(0),
        on_event=on_event,
        environment={"COXLESS_SAVEPOINT_EVERY": "3"},
        grace=timedelta(minutes=1),
    )
    actions = {"kill": lambda: supervisor.kill(0), "error": (tmp_path / "fail").touch, "stop": supervisor.request_stop}
    assert supervisor.run() == code
    assert at_savepoints == [1, 1, 1]
