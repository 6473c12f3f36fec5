"""The supervisor ends a process that hangs while the crew goes on, and no other."""

import signal
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from coxless.launcher.supervisor import Kind
from coxless.launcher.watch import hangs
from coxless.launcher.watch.hangs import Evidence, updated, why_hung
from coxless.protocol.notes import CUT_OFF, FAILING, HUNG, Eviction, ProcessNote
from coxless.protocol.values import LEFT, parse_member
from coxless_traces.recordings.supervisors import OF_A_RANK, OF_THE_RUN
from coxless_traces.report.run import read_run
from tests.conftest import NewRun
from tests.impl.launcher.watch.launchers import Launchers

NOTE = ProcessNote("1.1-a", quiet=305, place="train.py:7 in load")
EVICTED = Eviction("1.1-a", 20, HUNG)


def seen(**facts: Any) -> Evidence:
    return Evidence(NOTE, listed=False, quiet_then=300)._replace(**facts)


@pytest.mark.parametrize(
    ("evidence", "reason"),
    [
        (seen(eviction=EVICTED), "evicted it, and its loop has not called the crew for 305 s, at train.py:7 in load"),
        (seen(eviction=EVICTED, listed=True), "evicted it"),
        (seen(eviction=EVICTED, quiet_then=305, silent=11), "evicted it"),
        (seen(eviction=EVICTED, woke=True, note=NOTE._replace(quiet=600)), "evicted it"),
        (seen(stopped=True, frozen=True), "a signal has stopped it, and the crew goes on without it"),
        (seen(silent=600), "has sent no heartbeat for 600 s"),
        (seen(silent=600, stopped=True), "has sent no heartbeat for 600 s"),
        (seen(silent=600, eviction=EVICTED._replace(cause=CUT_OFF)), "has sent no heartbeat for 600 s"),
        (seen(silent=300, note=NOTE._replace(loop_timeout=300)), "has sent no heartbeat for 300 s"),
        (seen(silent=90, note=NOTE._replace(stalled=True)), "has not woken since its stall_timeout"),
        (seen(silent=11, ended_for=5), "the crew has ended without it"),
    ],
)
def test_these_processes_hang(evidence: Evidence, reason: str) -> None:
    assert reason in (why_hung(evidence) or "")


SPARED = {
    "the last holder, or a long final save": seen(listed=True, silent=1e6, ended_for=1e6),
    "no note since the eviction": seen(eviction=EVICTED, quiet_then=305),
    "it woke": seen(eviction=EVICTED, woke=True),
    "it waits to rejoin": seen(eviction=EVICTED, note=NOTE._replace(waits=True, quiet=10**6)),
    "in quarantine, cut off": seen(eviction=EVICTED._replace(cause=CUT_OFF), note=NOTE._replace(quiet=10**6)),
    "in quarantine, failing": seen(eviction=EVICTED._replace(cause=FAILING), ended_for=1e6),
    "silent within the timeout": seen(silent=599),
    "it has only just stalled": seen(silent=89, note=NOTE._replace(stalled=True)),
    "the last holder has stalled": seen(silent=1e6, listed=True, note=NOTE._replace(stalled=True)),
    "the crew has only just ended": seen(silent=11, ended_for=4),
    "in a debugger": seen(silent=599, ended_for=500, stopped=True, eviction=EVICTED),
    "frozen, and still waited for": seen(listed=True, silent=1e6, stopped=True, frozen=True),
    "frozen after it has left": seen(beat=LEFT, stopped=True, frozen=True),
    "it has left": seen(silent=1e6, beat=LEFT),
    "its heartbeats are rare": seen(silent=700, note=NOTE._replace(heartbeat_interval=1000)),
}


@pytest.mark.parametrize("case", SPARED)
def test_these_processes_are_left_alone(case: str) -> None:
    assert why_hung(SPARED[case]) is None


def test_a_loop_that_woke_after_its_eviction_stays_so_until_the_next_one() -> None:
    evidence = Evidence(ProcessNote(), listed=False)
    for beat, quiet in enumerate((300, 2, 7, 400)):
        evidence = updated(evidence, NOTE._replace(quiet=quiet), EVICTED, str(beat), 5.0)
        assert why_hung(evidence) is None
    evidence = updated(evidence, NOTE._replace(quiet=405), EVICTED._replace(iteration=30), "4", 5.0)
    assert why_hung(updated(evidence, NOTE._replace(quiet=410), evidence.eviction, "5", 5.0))


def test_a_deleted_heartbeat_is_no_sign_of_life() -> None:
    silent = updated(seen(beat="1", silent=3.0), NOTE, None, None, 1.0)
    assert (silent.silent, updated(silent, NOTE, None, "2", 1.0).silent) == (4.0, 0.0)


@pytest.mark.parametrize(("states", "ends"), [("TT", True), ("T", False), ("TST", False), ("ttt", False)])
def test_a_dropped_process_is_ended_if_two_looks_in_a_row_find_it_stopped_by_a_signal(monkeypatch, states, ends):
    view, evidence = Mock(members=(), ended=False, read=lambda key: None, eviction_of=lambda member: None), None
    for state in states:
        monkeypatch.setattr(hangs, "state_of", lambda pid, state=state: state)
        evidence = hangs._gathered(view, parse_member(NOTE.member), evidence, 1.0)
    assert bool(why_hung(evidence)) == ends


FREEZES = """
import signal
with join(heartbeat_timeout=3) as crew:
    for iteration in crew.iterations():
        if (rank, life, iteration.number) == (1, 0, 3):
            os.kill(os.getpid(), signal.SIGSTOP)
        print("life", life, "of", iteration.world_size)
        time.sleep(0.05)
"""


@pytest.mark.processes
def test_a_frozen_rank_is_restarted_when_it_is_dropped_and_the_log_has_one_drop_and_one_return(launchers):
    launcher = launchers.start(FREEZES, ranks=2)
    launchers.until(lambda: any("rank 1 is back" in line for line in launcher.lines))
    assert ["a signal has stopped it" in event.detail for event in launcher.of(Kind.HUNG)] == [True]
    changes = [line.partition(". Iteration")[0] for line in launcher.lines if "rank 1 is " in line]
    assert changes == ["0: rank 1 is dropped: no heartbeat for 3 s", "0: rank 1 is back"]


def test_the_validator_knows_every_event_of_the_supervisor() -> None:
    assert {*OF_A_RANK, *OF_THE_RUN} == set(Kind) - {Kind.SAVEPOINTS}  # those have a kind of line to themselves


TRAINING = """
import torch
from coxless.training import DataParallel
def hang_here():
    time.sleep(3600)
model = torch.nn.Linear(2, 1)
with join() as crew:
    trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.01), timeout=timedelta(seconds=5))
    for step in trainer.steps(10**9):
        print("life", life, "of", step.size)
        if (rank, life) == (1, 0) and step.position >= 3:
            hang_here()
        time.sleep(0.05)
        model(torch.ones(2)).sum().backward()
"""


@pytest.mark.processes
@pytest.mark.long
def test_an_evicted_rank_shows_its_stack_and_trains_again_after_its_restart(launchers: Launchers) -> None:
    launcher = launchers.start(TRAINING, ranks=2)
    launchers.until(lambda: "1: life 1 of 2" in launcher.lines)
    assert [(event.rank, event.name) for event in launcher.of(Kind.HUNG)] == [(1, "rank_hung")]
    assert [(event.rank, event.signal) for event in launcher.of(Kind.EXITED)] == [(1, signal.SIGKILL)]
    assert any(line.startswith("1: ") and line.endswith(" in hang_here") for line in launcher.lines)


HOLDS_THE_GIL = """
import ctypes
def hang_here():
    while True:
        ctypes.PyDLL(None).system(b"sleep 3600")
with join(heartbeat_timeout=3, timeout=float(os.environ["TIMEOUT"]) if (rank, life) == (1, 0) else 100) as crew:
    print("joined")
    while not os.path.exists("go"):
        time.sleep(0.01)
    for iteration in crew.iterations(until=int(os.environ["UNTIL"])):
        if (rank, life) == (1, 0):
            hang_here()
        print("life", life, "of", iteration.world_size)
        time.sleep(0.05)
"""


@pytest.mark.processes
@pytest.mark.long
def test_a_rank_that_holds_the_gil_is_ended_after_the_timeout(launchers: Launchers, new_run: NewRun) -> None:
    variables = {"TIMEOUT": "6", "UNTIL": str(10**9)}
    launcher = launchers.start(HOLDS_THE_GIL, ranks=2, store=new_run(), environment=variables)
    launchers.until(lambda: {"0: joined", "1: joined"} <= set(launcher.lines))
    Path("go").touch()
    launchers.until(lambda: "1: life 1 of 2" in launcher.lines)
    assert ["has gone on without it" in event.detail for event in launcher.of(Kind.HUNG)] == [True]
    assert any(line.endswith(" in hang_here") for line in launcher.lines)


@pytest.mark.processes
@pytest.mark.long
def test_a_run_does_not_wait_for_a_hung_rank_when_the_crew_has_ended(launchers: Launchers, tmp_path: Path) -> None:
    Path("go").touch()
    variables = {"TIMEOUT": "3600", "UNTIL": "5", "COXLESS_TRACE": str(tmp_path / "trace")}
    launcher = launchers.start(HOLDS_THE_GIL, ranks=2, store=f"file://{tmp_path}/store", environment=variables)
    assert launchers.finish() == [0]
    assert ["the crew has ended" in event.detail for event in launcher.of(Kind.HUNG)] == [True]
    deaths = [mark.text for mark in read_run(tmp_path / "trace").marks if mark.kind == "death"]
    assert deaths == ["Rank 1 ended by SIGKILL, from its supervisor: it hung."]


SLOW_ENDS = """
with join(heartbeat_timeout=30, stall_timeout=1 if rank == 0 else 100, timeout=2 if rank < 2 else 100) as crew:
    import coxless.errors
    number = 0
    while number < (3 if rank == 1 else 6):
        try:
            number = crew.advance().number
        except coxless.errors.IterationTimeoutError:
            pass
    if rank == 0:
        print("saves")
        while not os.path.exists("done"):
            time.sleep(0.01)
while rank == 1 and not os.path.exists("done"):
    time.sleep(0.01)
"""


@pytest.mark.processes
@pytest.mark.long
def test_a_long_final_save_and_long_work_after_leaving_are_no_hangs(launchers: Launchers) -> None:
    launcher = launchers.start(SLOW_ENDS, ranks=3)
    launchers.until(lambda: "0: saves" in launcher.lines and launcher.of(Kind.FINISHED))
    much_later = time.monotonic() + 6  # three times their timeout
    launchers.until(lambda: time.monotonic() > much_later)
    Path("done").touch()
    assert launchers.finish() == [0]
    assert not launcher.of(Kind.HUNG)
