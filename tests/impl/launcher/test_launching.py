"""The process of a rank, and runs of a few ranks, on a store that needs no server."""

import os
import signal
import socket
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from coxless.launcher.dead_marks import mark_dead
from coxless.launcher.output import OutputForwarder
from coxless.launcher.rank_process import RankProcess, rank_environment
from coxless.launcher.supervisor import Event, Kind, Supervisor, backoff
from coxless.runtime.run_identity import prefix_of
from coxless.stores.watchdog import SignalWakeup
from tests.impl.virtual import Clock, VirtualStore
from tests.project.tiers.polling import until

pytestmark = pytest.mark.processes

Start = Callable[..., RankProcess]


@pytest.fixture
def lines() -> list[str]:
    return []


@pytest.fixture
def start(tmp_path: Path, lines: list[str]) -> Iterator[Start]:
    forwarder = OutputForwarder(lambda rank, name, line: lines.append(line))
    started: list[RankProcess] = []

    def starting(command: str, **environment: str) -> RankProcess:
        started.append(RankProcess(2, ["sh", "-c", command], environment, forwarder, tmp_path))
        return started[-1]

    yield starting
    for process in started:
        process.signal(signal.SIGKILL, group=True)
        ended(process)
    forwarder.close()


def ended(process: RankProcess) -> int:
    until(lambda: process.poll() is not None)
    assert process.returncode is not None
    return process.returncode


# --- one process


def test_no_signal_is_sent_to_a_number_that_may_be_somebody_elses_by_now(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = start("exit 0")
    ended(process)
    sent: list[Any] = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "kill", lambda *signal: sent.append(signal))
        patch.setattr(os, "killpg", lambda *signal: sent.append(signal))
        assert not process.signal(signal.SIGTERM)
        assert not process.signal(signal.SIGTERM, group=True)
        assert process.poll() == 0
    assert sent == []


def test_a_process_names_the_members_that_it_was_and_no_others(start: Start) -> None:
    run = prefix_of("mine")
    process = start(f'printf "{run}2.1-a\\n2.2-b\\n3.1-a\\nnonsense\\n2.3-c" > $COXLESS_MEMBER_FILE')
    ended(process)
    assert process.tokens() == [f"{run}2.1-a", "2.2-b"], "the last one was cut short by the end"


def test_a_rank_is_told_where_it_is_and_what_the_user_has_set_wins(start: Start, lines: list[str]) -> None:
    told = "echo $GLOO_SOCKET_IFNAME $PYTHONUNBUFFERED"
    for environment in (
        {"COXLESS_STORE": "127.0.0.1:1"},
        {"COXLESS_STORE": "127.0.0.1:1", "GLOO_SOCKET_IFNAME": "eth7", "PYTHONUNBUFFERED": ""},
        {"COXLESS_STORE": "10.0.0.1:1", "GLOO_SOCKET_IFNAME": ""},
    ):
        before = len(lines)
        ended(start(told, **environment))
        until(lambda before=before: len(lines) > before)  # type: ignore[misc]
    assert [line.strip() for line in lines] == ["lo 1", "eth7", "1"]


def test_the_oom_killer_prefers_a_rank_and_its_children_to_their_launcher(start: Start, lines: list[str]) -> None:
    own = int(Path("/proc/self/oom_score_adj").read_text())
    ended(start("cat /proc/$$/oom_score_adj /proc/self/oom_score_adj; true"))
    until(lambda: len(lines) == 2)
    assert list(map(int, lines)) == [min(own + 500, 1000)] * 2
    assert int(Path("/proc/self/oom_score_adj").read_text()) == own


def test_the_ranks_of_the_second_machine_know_that_they_are() -> None:
    usual = {"ranks": 4, "world_size": 10, "restarts": 0, "max_restarts": 3, "store": "file:///a", "run_id": ""}
    last = rank_environment(rank=9, local_rank=1, **usual)  # type: ignore[arg-type]
    assert [last[name] for name in ("RANK", "LOCAL_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE")] == ["9", "1", "2", "3"]
    assert last["TORCHELASTIC_RUN_ID"] == "none"
    assert not {"COXLESS_RUN_ID", "MASTER_ADDR", "TORCHELASTIC_USE_AGENT_STORE"} & set(last)


# --- marks


def test_whoever_has_left_is_not_marked_dead_nor_is_a_heartbeat_brought_back_that_was_deleted() -> None:
    store: Any = VirtualStore(Clock())
    run = prefix_of("mine")
    store.data = {"coxless_run": "mine", f"{run}heartbeat_0.1-a": "left", f"{run}heartbeat_1.1-a": "5 5 0.000"}
    members = ["0.1-a", "1.1-a", "2.1-a"]
    assert mark_dead(store, members, again=True) == ("1.1-a",)
    assert mark_dead(store, members) == ("1.1-a", "2.1-a")
    assert store.data == {"coxless_run": "mine", f"{run}heartbeat_0.1-a": "left"} | {
        f"{run}heartbeat_{member}": "dead" for member in members[1:]
    }
    assert mark_dead(store, ["r00000000/1.1-a"]) == ("r00000000/1.1-a",)
    assert store.data["r00000000/heartbeat_1.1-a"] == "dead", "of another run, as it says"


# --- signals


def test_who_listens_for_signals_already_goes_on_and_else_the_library_hears_them() -> None:
    """For example asyncio."""
    before = signal.set_wakeup_fd(-1)
    handler = signal.signal(signal.SIGUSR1, lambda *_: None)
    reading, writing = socket.socketpair()
    writing.setblocking(False)
    try:
        signal.set_wakeup_fd(writing.fileno())
        late = SignalWakeup()
        late.install()
        assert signal.set_wakeup_fd(-1) == writing.fileno()
        assert not late.arrived()
        first = SignalWakeup()
        first.install()
        assert not first.arrived()
        os.kill(os.getpid(), signal.SIGUSR1)
        assert first.arrived()
        assert not first.arrived(), "told once"
    finally:
        signal.signal(signal.SIGUSR1, handler)
        signal.set_wakeup_fd(before)
        reading.close()
        writing.close()


# --- a run


class Run:
    """Runs a few ranks that print one line each."""

    def __init__(self, folder: Path) -> None:
        self.store = f"file://{folder}/store"
        self.events: list[Event] = []
        self.lines: list[str] = []

    def __call__(self, command: str, **options: Any) -> int:
        supervisor = Supervisor(
            ["sh", "-c", command],
            **{"ranks": 2, "store": self.store, "on_event": self.events.append, **options},
            on_line=lambda rank, name, line: self.lines.append(line),
        )
        return supervisor.run()


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


def test_each_rank_is_told_which_it_is_of_all_and_here(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    told = "echo $RANK $LOCAL_RANK $WORLD_SIZE $LOCAL_WORLD_SIZE $OMP_NUM_THREADS"
    assert run(told, first_rank=2, world_size=4) == 0
    assert sorted(run.lines) == ["2 0 4 2 1", "3 1 4 2 1"]
    run.lines.clear()
    assert run(told, ranks=1, environment={"LOCAL_WORLD_SIZE": "7"}) == 0
    assert run.lines == ["0 0 1 7"], "one rank has all the cores, and what was given wins"


def test_ranks_of_several_launchers_are_of_one_run_and_those_of_one_launcher_of_a_new_one(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COXLESS_RUN_ID")
    assert run("echo .$COXLESS_RUN_ID", world_size=4) == 0
    assert run.lines == [".", "."]
    names = []
    for _ in range(2):
        run.lines.clear()
        assert run("echo .$COXLESS_RUN_ID") == 0
        assert len(set(run.lines)) == 1
        names += run.lines[:1]
    assert len({".", *names}) == 3


def test_a_rank_that_was_started_again_and_has_finished_stays_so(run: Run) -> None:
    """It is not restarted while another rank still runs."""
    command = ["sh", "-c", "[ $RANK = 0 ] && sleep 30; exit $((1 - $TORCHELASTIC_RESTART_COUNT))"]
    supervisor = Supervisor(
        command,
        ranks=2,
        store=run.store,
        on_event=run.events.append,
        restart=backoff(3, first=timedelta(0)),
        grace=timedelta(0),
    )

    def kinds() -> list[Kind]:
        return [event.kind for event in run.events if event.rank == 1 and event.kind is not Kind.MARKED_DEAD]

    with supervisor:
        until(lambda: supervisor.poll() or Kind.FINISHED in kinds())
        for _ in range(3):
            assert not supervisor.poll()
        assert kinds() == [Kind.STARTED, Kind.EXITED, Kind.RESTARTED, Kind.EXITED, Kind.FINISHED]
        assert supervisor.running() == (0,)


def test_a_program_that_is_gone_when_its_rank_is_started_again_is_given_up(run: Run, tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\nrm $0; exit 1\n")
    program.chmod(0o755)
    supervisor = Supervisor(
        [str(program)], ranks=1, store=run.store, on_event=run.events.append, restart=backoff(1, first=timedelta(0))
    )
    assert supervisor.run() == 1
    assert [event.kind for event in run.events if event.kind is not Kind.MARKED_DEAD] == [
        Kind.STARTED,
        Kind.EXITED,
        Kind.GAVE_UP,
    ]
    assert "there is no program" in run.events[-1].detail
