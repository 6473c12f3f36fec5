"""Runs a crew for a test, as `coxless run` does: real processes on a real store.

But for the fixture `crew` only a rank that was killed is started again. An error of a rank ends the whole crew, since
the test has to fail. A job with savepoints has one at each step, and its ranks restart as under `coxless run`.
"""

import os
import pickle
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from coxless.cli.crew_status.diagnosis import STILL, report_on
from coxless.cli.crew_status.look import look_at
from coxless.cli.crew_status.observation import observe
from coxless.cli.crew_status.source import Source
from coxless.errors import CoxlessError
from coxless.runtime import fault_injection
from coxless_traces.testkit.faults import CrewFailed, Ended, Fault
from coxless_traces.testkit.fork_server import ForkServer
from coxless_traces.testkit.machines import Machines, check_replicas
from coxless_traces.testkit.rank import Function, Job, keep_groups, main
from coxless_traces.testkit.savepoints import Savepoints

RESTARTS = 10
"""A rank that is killed more often does not get to its end."""
_TICK = 0.005
_TO_PRINT = 0.5
"""How long (s) a rank has to print where it stands."""

What = Callable[[], Any] | str | Path | Sequence[str | Path]


class Launch(NamedTuple):
    """How the ranks of a crew are run."""

    restarts: int
    """How often each may be started again."""
    supervised: bool = False
    """Whether a rank that fails is treated as `coxless run` does. If not, its error ends the crew."""
    environment: Mapping[str, str] = {}
    """Variables beside those of this process."""
    cwd: Path | None = None
    say: Callable[[str], object] = print
    """Gets each line that a rank prints, and one for each fault that strikes."""
    plain: bool = False
    """Whether the ranks get torchrun's variables only, and none of coxless."""
    replica_size: int | None = None
    """See `run_crew`."""


def run_crew(
    processes: ForkServer,
    ranks: int,
    what: What,
    *faults: Fault,
    restart: bool = True,
    replica_size: int | None = None,
    preload: Sequence[str] = (),
    cwd: Path | None = None,
    timeout: timedelta = timedelta(minutes=2),
) -> Ended:
    """Run a job on real processes, inject `faults`, and return each rank's result and output.

    The fixture `crew` supplies the first argument.

    Args:
        processes: Starts the processes.
        ranks: How many ranks the crew has.
        what: What each of them does: a function, a script, or a script with its arguments. A function must be at the
            top level of its file, and what it returns must be possible to pickle. `functools.partial` gives it
            arguments.
        faults: What happens to them. Each fault strikes once.
        restart: Whether a rank that was killed is started again.
        replica_size: The number of ranks of a machine that holds one replica, as under `coxless run --sharded`.
        preload: Modules that are imported once for all crews with this list, such as `["transformers.trainer"]`.
        cwd: The working directory of the ranks. None: that of the test.
        timeout: After this time the test fails, and says who waits for whom.

    Raises:
        CrewFailed: A rank failed, a fault did not strike, or the time was over.
        TypeError: Another process cannot load the function.
        ValueError: There is no such point, rank or script.
    """
    __tracebackhide__ = True  # the report of the test begins at the line that called this
    check_crew(ranks, faults)
    job = Job(loadable(what), _path(), faults)
    launch = Launch(RESTARTS if restart else 0, cwd=cwd, replica_size=replica_size)
    return _to_the_end(processes.preloading(preload), ranks, job, launch, timeout)


def run_plain(
    processes: ForkServer,
    ranks: int,
    what: What,
    *,
    replica_size: int | None = None,
    preload: Sequence[str] = (),
    cwd: Path | None = None,
    timeout: timedelta = timedelta(minutes=2),
) -> Ended:
    """Run a job as torchrun would, without coxless, and return each rank's result and output.

    The ranks get torchrun's environment variables and store.

    The fixture `torchrun` is this function, without the first argument. The rest is as for `run_crew`.
    """
    __tracebackhide__ = True
    check_crew(ranks, ())
    job = Job(loadable(what), _path(), prepare=keep_groups, ends_quickly=True)
    launch = Launch(0, cwd=cwd, plain=True, replica_size=replica_size)
    return _to_the_end(processes.preloading(preload), ranks, job, launch, timeout)


def _path() -> tuple[str, ...]:
    return tuple(map(os.path.abspath, sys.path))


def _to_the_end(processes: ForkServer, ranks: int, job: Job, launch: Launch, timeout: timedelta) -> Ended:
    __tracebackhide__ = True
    with launched(processes, ranks, job, launch) as crew:
        if wrong := crew.run(timeout.total_seconds()) or (crew.failure() if launch.plain else ""):
            raise CrewFailed(wrong)
        return crew.ended()


@contextmanager
def launched(processes: ForkServer, ranks: int, job: Job, launch: Launch) -> Iterator[Ranks]:
    """The ranks of a job, ready to run, with a store and a folder of their own for the time of the block."""
    check_replicas(ranks, launch.replica_size)
    with tempfile.TemporaryDirectory(prefix="coxless-test-") as folder, ExitStack() as stack:
        machines = Machines(stack, processes, ranks, launch.replica_size, plain=launch.plain)
        Path(folder, "job").write_bytes(pickle.dumps(job))
        yield Ranks(processes, machines, ranks, job.faults, Path(folder), launch)


def loadable(what: What) -> Function | tuple[str, ...]:
    """What the ranks are to do, as their processes can load it. Raises as `run_crew`."""
    return _function(what) if callable(what) else _script(what)


def check_crew(ranks: int, faults: Sequence[Fault]) -> None:
    """Raise ValueError if there is no such crew, or a fault cannot strike it."""
    if ranks < 1:
        raise ValueError(f"a crew of {ranks} ranks: at least one is needed")
    for fault in faults:
        try:
            if not re.fullmatch(r"place\.\w+@(0|[1-9][0-9]*)", fault.point):
                fault_injection.check(fault.point)
        except ValueError as error:
            raise ValueError(f"{fault}: {error}") from None
        if fault.rank is not None and not 0 <= fault.rank < ranks:
            raise ValueError(f"{fault}: the ranks are 0 to {ranks - 1}")


def _script(what: str | Path | Sequence[str | Path]) -> tuple[str, ...]:
    script, *arguments = [what] if isinstance(what, str | Path) else what
    if not Path(script).is_file():
        raise ValueError(f"there is no script {Path(script).absolute()}")
    return (os.path.abspath(script), *map(str, arguments))


def _function(what: Callable[[], Any]) -> Function:
    inner = what
    while isinstance(inner, partial):
        inner = inner.func
    try:
        pickled = pickle.dumps(what)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise TypeError(
            f"a rank is a process of its own, and cannot be given {getattr(inner, '__qualname__', inner)}: {error}. "
            "Define the function at the top level of its file, and give it arguments by functools.partial"
        ) from None
    module = getattr(inner, "__module__", None) or type(inner).__module__
    return Function(module, getattr(sys.modules[module], "__file__", None), pickled)


_FALSE_LEAKS = (b"nanobind: leaked ", b"nanobind: this is", b" - leaked ", b" - ... skipped", b"See https://nanobind.")
"""A CUDA build of torch imports Triton, which takes the fork server's frozen objects for leaks when a rank exits.

That report would hide the rank's error, and to collect the objects would cost each rank a second.
"""


class _Output:
    """What a rank prints on one stream, in all its processes. It is passed on at once: pytest shows it."""

    def __init__(self, rank: int, path: Path, say: Callable[[str], object]) -> None:
        self._rank, self._say = rank, say
        self._file = path.open("x+b")
        self._unfinished = b""
        self.lines: list[str] = []

    def read(self, *, to_the_end: bool = False) -> None:
        """Print what is new, without a line that may go on; `to_the_end`: with it."""
        *lines, self._unfinished = (self._unfinished + self._file.read()).split(b"\n")
        if to_the_end:
            self._file.close()
            lines += [self._unfinished] if self._unfinished else []
        for line in lines:
            if line.startswith(_FALSE_LEAKS):
                continue
            self.lines.append(line.decode(errors="replace"))
            self._say(f"[rank {self._rank}] {self.lines[-1]}")


class _Rank:
    """A rank, and what has become of it."""

    def __init__(self, rank: int, folder: Path, say: Callable[[str], object]) -> None:
        self.rank = rank
        self.files = folder / f"rank{rank}"
        self.members = folder / f"members{rank}"
        self.pid: int | None = None
        self.restarts = 0
        self.code = 0
        """The exit code of its last process, or minus the signal."""
        self.stdout, self.stderr = (_Output(rank, folder / f"rank{rank}.{name}", say) for name in ("stdout", "stderr"))

    def how_it_ended(self) -> str:
        lines = [line for line in (*self.stdout.lines, *self.stderr.lines) if line.strip()]
        how = f"by {signal.Signals(-self.code).name}" if self.code < 0 else f"with exit code {self.code}"
        return f"rank {self.rank} ended {how}: {lines[-1].strip() if lines else 'it has printed nothing'}"


class Ranks:
    """The processes of one job."""

    def __init__(
        self,
        processes: ForkServer,
        machines: Machines,
        ranks: int,
        faults: Sequence[Fault],
        folder: Path,
        launch: Launch,
    ) -> None:
        self._processes, self._machines, self.folder, self._launch = processes, machines, folder, launch
        self._store = machines.store
        self._ranks = [_Rank(rank, folder, launch.say) for rank in range(ranks)]
        self._savepoints: Savepoints | None = None
        if sys.platform.startswith("linux") and not launch.plain:
            environment = {**os.environ, **launch.environment}
            self._savepoints = Savepoints(ranks, self._store.address, environment, folder, processes.signal)
        self._coming = dict(enumerate(faults))
        """The faults that have not struck yet."""
        self._frozen: list[tuple[float, int, Path]] = []
        """Until when (time.monotonic()), the process, and the file that tells it that this is over."""

    def run(self, timeout: float, meanwhile: Callable[[], object] = lambda: None) -> str:
        """Run until all have ended, or one has failed. No process is left then.

        Args:
            timeout: In seconds.
            meanwhile: Is called every few milliseconds.

        Returns:
            What went wrong; empty if nothing did.
        """
        try:
            return self._run(timeout, meanwhile)
        finally:
            self._close()

    def kill_all(self) -> None:
        """Kill every rank that runs. They are started again like any other that was killed."""
        for rank in self._ranks:
            if rank.pid is not None:
                self._processes.signal(rank.pid, signal.SIGKILL)

    def failure(self) -> str:
        """Why `coxless run` would end with an exit code other than 0; empty if it would not."""
        own = next((rank.how_it_ended() for rank in self._ranks if rank.code), "")
        return (self._protected and self._protected.failure) or own

    @property
    def _protected(self) -> Savepoints | None:
        return self._savepoints if self._savepoints is not None and self._savepoints.protects else None

    def _run(self, timeout: float, meanwhile: Callable[[], object]) -> str:
        until = time.monotonic() + timeout
        for rank in self._ranks:
            self._start(rank)
        while (running := [rank for rank in self._ranks if rank.pid is not None]) or self._restarts_all:
            meanwhile()
            if wrong := self._look():
                return wrong
            if time.monotonic() > until:
                names = ", ".join(str(rank.rank) for rank in running)
                return f"after {timeout:g} s rank {names} had not ended: {self._waits_for(running)}"
            time.sleep(_TICK)
        missed = ", ".join(map(str, self._coming.values()))
        return f"the crew has ended, and no rank came to the point of {missed}" if missed else ""

    @property
    def _restarts_all(self) -> bool:
        return self._protected is not None and not self._protected.is_over

    def _close(self) -> None:
        """End every process."""
        for rank in self._ranks:
            if rank.pid is not None:
                self._processes.kill(rank.pid)
            rank.stdout.read(to_the_end=True)
            rank.stderr.read(to_the_end=True)
        if self._savepoints is not None:
            self._savepoints.close(finished=not self.failure())

    def ended(self) -> Ended:
        """What it has left."""
        files = [self.folder / f"result{rank.rank}" for rank in self._ranks]
        return Ended(
            results=tuple(pickle.loads(file.read_bytes()) if file.exists() else None for file in files),
            output=tuple("\n".join(rank.stdout.lines) for rank in self._ranks),
            events=tuple(self._savepoints.events if self._savepoints else ()),
        )

    def _start(self, rank: _Rank) -> None:
        environment = {
            "GLOO_SOCKET_IFNAME": "lo",
            **os.environ,
            **self._machines.environment(rank.rank, rank.restarts, self._launch.restarts),
            **(self._savepoints.environment() if self._savepoints else {}),
            **self._launch.environment,
            "COXLESS_MEMBER_FILE": str(rank.members),
            "COXLESS_RESCUE": str(self.folder / "rescue"),
        }
        if self._launch.plain:
            environment = {name: value for name, value in environment.items() if not name.startswith("COXLESS_")}
        rank.members.write_text("")
        rank.pid = self._processes.start(
            main, str(self.folder), environment=environment, output=rank.files, cwd=self._launch.cwd
        )
        if self._savepoints is not None:
            self._savepoints.started(rank.rank, rank.pid)

    def _restart(self, number: int) -> None:
        self._ranks[number].restarts += 1
        self._start(self._ranks[number])

    def _look(self) -> str:
        """Do what is due. Returns what went wrong."""
        ended = self._processes.ended()  # first: a process that has ended has printed everything, and struck
        self._strike()
        for rank in self._ranks:
            rank.stdout.read()
            rank.stderr.read()
        for rank in self._ranks:
            if rank.pid in ended:
                rank.code, rank.pid = ended[rank.pid], None
                if self._savepoints is not None:
                    self._savepoints.ended(rank.rank, rank.code)
                if not self._protected and (wrong := self._after(rank)):
                    return wrong
        if (savepoints := self._protected) is None:
            return ""

        def write(_rank: object, _stream: object, text: str) -> None:
            self._launch.say(text)

        savepoints.check(self._launch.restarts, self._restart, write)
        return savepoints.failure if savepoints.is_over and not self._launch.supervised else ""

    def _after(self, rank: _Rank) -> str:
        """Start a rank again whose process has ended, or give it up. Returns what went wrong."""
        if not self._launch.supervised:
            if rank.code not in (0, -signal.SIGKILL):
                return rank.how_it_ended()
            if rank.code and 0 < rank.restarts == self._launch.restarts:
                return f"rank {rank.rank} was killed {rank.restarts + 1} times"
        self._machines.mark(rank.rank, rank.members.read_text().split())
        if rank.code and rank.restarts < self._launch.restarts:
            self._restart(rank.rank)
        else:
            self._machines.abandon(rank.rank)
        return ""

    # --- faults

    def _strike(self) -> None:
        for number, fault in list(self._coming.items()):
            struck = self.folder / f"fault{number}"
            if struck.is_symlink():
                del self._coming[number]
                self._help(fault, self._ranks[int(os.readlink(struck))], struck.with_suffix(".done"))
        for until, pid, done in list(self._frozen):
            if time.monotonic() >= until:
                self._frozen.remove((until, pid, done))
                done.touch()
                self._processes.signal(pid, signal.SIGCONT)

    def _help(self, fault: Fault, rank: _Rank, done: Path) -> None:
        """Do what the rank cannot bring about by itself. It waits until the file is there."""
        self._launch.say(f"[coxless] {fault} strikes rank {rank.rank}")
        if fault.kind == "lose_store_at":
            self._store.kill()
            done.touch()
            self._store.start()
        elif fault.kind == "freeze_at" and rank.pid is not None:
            self._processes.signal(rank.pid, signal.SIGSTOP)
            self._frozen.append((time.monotonic() + fault.duration.total_seconds(), rank.pid, done))

    # --- a crew that does not end

    def _waits_for(self, running: Sequence[_Rank]) -> str:
        """What the crew waits for, as `coxless status` says it. Each rank prints where it stands."""
        source, seen, until = Source(self._store.address), None, time.monotonic() + STILL + 0.5
        try:
            while time.monotonic() < until:
                seen = observe(seen, source.ask(look_at), time.monotonic())
                time.sleep(0.2)
            assert seen is not None
            told = report_on(seen, source.where).summary
        except CoxlessError as error:
            told = str(error)
        finally:
            source.close()
        for rank in running:
            if rank.pid is not None:
                self._processes.signal(rank.pid, signal.SIGUSR1)
        time.sleep(_TO_PRINT)
        return told
