"""Signals to the supervisor: their effect on the ranks, and the exit code."""

import os
import signal
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from coxless.launcher import signals as run_signals
from coxless.launcher.supervisor import Event, Kind, Supervisor
from coxless.stores.server import StoreServer
from tests.impl.launcher.test_supervisor import FOREVER, STUBBORN, Watch, script, supervise

pytestmark = pytest.mark.processes

SAVES = "signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.5), print('saved'), sys.exit())); " + FOREVER
"""A rank that saves its state when it gets SIGTERM, which takes a while."""
WORKER = "import subprocess; worker = subprocess.Popen(['sleep', '1000'])\n"
LOOK = """
def look(*_):
    try:
        print('the worker ended with', worker.wait(1))
    except subprocess.TimeoutExpired:
        print('the worker lives')
    worker.kill()
    sys.exit()
"""


def tell(number: int) -> None:
    """Send this process a signal."""
    os.kill(os.getpid(), number)


class Acting(Watch):
    """Calls a function once, when so many ranks have printed their line."""

    def __init__(self, act: Callable[[], None], ranks: int = 1) -> None:
        super().__init__()
        self._act, self._ranks = act, ranks

    def on_line(self, rank: int, stream: str, line: str) -> None:
        super().on_line(rank, stream, line)
        if line == "here" and self.seen("here", self._ranks)():
            self._act()

    def printed(self) -> list[str]:
        return sorted(line for _, _, line in self.lines if line != "here")


@pytest.fixture(autouse=True)
def as_before() -> Iterator[None]:
    """Restores the signal handlers after each test."""
    before = {number: signal.getsignal(number) for number in (*run_signals.STOPPING, *run_signals.FORWARDED)}
    yield
    assert {number: signal.getsignal(number) for number in before} == before


def test_sigterm_reaches_a_rank_and_not_its_workers(server: StoreServer) -> None:
    """Regression: a rank failed while it saved its state, because the worker of its DataLoader had been killed."""
    watch = Acting(lambda: tell(signal.SIGTERM))
    code = WORKER + LOOK + "signal.signal(signal.SIGTERM, look); " + FOREVER
    assert supervise(watch, code, server, ranks=1).run(handle_signals=True) == 143
    assert watch.printed() == ["the worker lives"]


@pytest.mark.long_after_first
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_sigusr_is_passed_on_to_the_ranks_and_the_run_goes_on(server: StoreServer, number: int) -> None:
    """Regression: the signal ended the supervisor without any clean-up."""
    watch = Acting(lambda: tell(number), ranks=2)
    code = WORKER + LOOK + f"signal.signal({int(number)}, look); " + FOREVER
    assert supervise(watch, code, server, ranks=2).run(handle_signals=True) == 0
    assert watch.printed() == ["the worker lives"] * 2


def test_a_closed_terminal_ends_the_run_cleanly(
    server: StoreServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: SIGHUP left the folder of the run behind."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    watch = Acting(lambda: tell(signal.SIGHUP), ranks=2)
    assert supervise(watch, SAVES, server, ranks=2).run(handle_signals=True) == 129
    assert watch.printed() == ["saved", "saved"]
    assert list(tmp_path.iterdir()) == []


def test_under_nohup_the_run_goes_on(server: StoreServer, tmp_path: Path) -> None:
    def hang_up() -> None:
        tell(signal.SIGHUP)
        (tmp_path / "end").touch()

    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        code = f"print('here')\nwhile not os.path.exists({str(tmp_path / 'end')!r}): time.sleep(0.01)"
        assert supervise(Acting(hang_up), code, server, ranks=1).run(handle_signals=True) == 0
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize(("code", "expected"), [(SAVES, 143), (STUBBORN, 137)])
def test_the_exit_code_says_whether_a_rank_had_to_be_killed(server: StoreServer, code: str, expected: int) -> None:
    watch = Acting(lambda: tell(signal.SIGTERM), ranks=2)
    grace = timedelta(seconds=30 if expected == 143 else 0.1)
    assert supervise(watch, code, server, ranks=2, grace=grace).run(handle_signals=True) == expected


def test_a_second_signal_later_on_kills_the_ranks(server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    class Impatient(Acting):
        def on_event(self, event: Event) -> None:
            super().on_event(event)
            if event.kind is Kind.STOPPING:
                tell(signal.SIGINT)

    monkeypatch.setattr(run_signals, "_REPEATED", -1.0)
    watch = Impatient(lambda: tell(signal.SIGTERM))
    assert supervise(watch, STUBBORN, server, ranks=1, grace=timedelta(hours=1)).run(handle_signals=True) == 137


def test_a_program_that_a_shell_runs_gets_to_save_its_state_too(server: StoreServer) -> None:
    """The shell ends at once on SIGTERM. Regression: the program that it ran was killed."""
    watch = Acting(lambda: tell(signal.SIGTERM))
    command = ["sh", "-c", '"$@"; true', "sh", *script(SAVES)]
    supervisor = Supervisor(command, ranks=1, store=server.address, on_event=watch.on_event, on_line=watch.on_line)
    assert supervisor.run(handle_signals=True) == 143
    assert watch.printed() == ["saved"]


def test_a_worker_does_not_save_again_what_its_rank_has_saved(server: StoreServer) -> None:
    """A forked worker has inherited the handler of its rank, and has an older copy of the state."""
    watch = Acting(lambda: tell(signal.SIGTERM))
    code = (
        "signal.signal(signal.SIGTERM, lambda *_: (print('saved'), os._exit(0)))\nif os.fork(): "
        + FOREVER
        + "threading.Event().wait()"
    )
    assert supervise(watch, code, server, ranks=1).run(handle_signals=True) == 143
    assert watch.printed() == ["saved"]


def test_a_signal_while_the_ranks_are_started_starts_no_more(server: StoreServer) -> None:
    class Early(Watch):
        def on_event(self, event: Event) -> None:
            super().on_event(event)
            if event.kind is Kind.STARTED:
                tell(signal.SIGTERM)

    watch = Early()
    assert supervise(watch, FOREVER, server).run(handle_signals=True) == 143
    assert watch.kinds().count(Kind.STARTED) == 1
