"""Runs the ranks of a machine, restarts those that fail or hang, and tells the crew at once which are dead.

The supervisor takes part in the protocol only to commit savepoints. If it is killed itself (SIGKILL), its ranks and its
store server end too (Linux only). Processes that the ranks had started go on, and the run's temporary folder stays.
"""

import contextlib
import logging
import math
import os
import signal
import sys
import tempfile
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from types import TracebackType
from typing import Self

from coxless.errors import CoxlessError
from coxless.events import happened
from coxless.launcher.auth_token import AuthToken, read_token
from coxless.launcher.command_line import arguments_of, line_of, project_of, script_of, wrappers_of
from coxless.launcher.contacts import Listing
from coxless.launcher.dead_marks import DeadMarker, expect_ranks, mark_dead
from coxless.launcher.drivers.cluster.tenancy import Tenancy
from coxless.launcher.drivers.job import Job
from coxless.launcher.drivers.keeper import Keeper as SavepointKeeper
from coxless.launcher.events import COLD, Event, Exited, Kind, RestartPolicy, backoff
from coxless.launcher.failover.service import Failover
from coxless.launcher.lifecycle.events import Fatal
from coxless.launcher.output import OnLine, OutputForwarder, print_line, without_colors
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import RankProcess, rank_environment, whole_environment
from coxless.launcher.run_folder import LEDGER_FILE, RESCUE_FOLDER, STANDBY_FOLDER, clean_up, lacks_last_checkpoint
from coxless.launcher.seeds import first_entropy, hash_variable, is_own_python
from coxless.launcher.signals import STOPPING, handling, suspend
from coxless.launcher.source_snapshot.keeper import LedgerKeeper
from coxless.launcher.source_snapshot.manifest import LedgerManifest
from coxless.launcher.standby.keeper import Keeper, check_command
from coxless.launcher.standby.keeper import Standby as Standby  # public, but `import *` binds what it always has
from coxless.launcher.terminal.console import Console
from coxless.launcher.watch.rank_group import ANY_LATER_STORE, RankGroup
from coxless.launcher.watch.store_server import SupervisedServer
from coxless.launcher.watch.watcher import Watcher
from coxless.protocol.text import printable
from coxless.protocol.variables import variable
from coxless.runtime.config import JOIN_TIMEOUT, RESCUE, Settings
from coxless.runtime.launchers import END_FILE, MEMBER_FILE
from coxless.runtime.recording import Recorder, recorder_from_env
from coxless.runtime.run_identity import prefix_of, wanted_run, without_run
from coxless.savepoints import messages
from coxless.savepoints.entropy import rank_seed
from coxless.savepoints.seeding import SEED
from coxless.stores.address import normalized, parse
from coxless.stores.server import StoreServer
from coxless_deprecated.signatures import with_max_restarts

__all__ = ["INTERRUPTED", "Event", "Exited", "Kind", "RestartPolicy", "Supervisor", "backoff", "mark_dead"]

logger = logging.getLogger(__name__)

ALL_ENDED_WELL = 0
SOME_RANK_FAILED = 1
INTERRUPTED = 130
TERMINATED = 143
KILLED = 137

_TICK = 0.01
_CALM_TICK = 0.1
"""While all ranks train: with cold caches a poll takes 0.3 ms of their cores. A fault ends the wait at once."""
_PER_PROCESS = ("TORCHELASTIC_RESTART_COUNT", MEMBER_FILE, END_FILE, messages.ADDRESS)
_PER_PLAN = ("MASTER_ADDR", *(f"{of}{name}" for of in ("", "ROLE_", "GROUP_") for name in ("RANK", "WORLD_SIZE")))
_USES_SAVEPOINTS = "COXLESS_USES_SAVEPOINTS"
_NO_STANDBY = f"{COLD}, the job has no standby"
_NO_DEFAULT_STANDBY = f"{COLD}, a job without savepoints has a standby only with --standby"
_TO_DIE = 10.0
"""Seconds for which a stop waits after its SIGKILL."""
_JOIN_TIMEOUT = timedelta(minutes=5)  # as that of `join`


@with_max_restarts(RestartPolicy, backoff)
class Supervisor:
    """Runs `command` in one process for each rank of this machine, and restarts the ranks that fail.

    The ranks are first_rank … first_rank + ranks - 1. Call `run()`; or call `start()`, then `poll()` until it returns
    True, then `stop()`. A `with` block starts and stops.

    `start`, `poll` and `run` must be called by the same thread. On Linux the ranks die when that thread ends. Ranks
    forked from a standby (a process that has done their imports in advance) die when the main thread ends. `pid`,
    `kill` and `request_stop` may be called from any thread, and from the `on_event` callback.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        ranks: int,
        first_rank: int = 0,
        world_size: int | None = None,
        store: str | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
        restart: RestartPolicy | None = None,
        on_event: Callable[[Event], None] | None = None,
        on_line: OnLine = print_line,
        environment: Mapping[str, str] | None = None,
        grace: timedelta = timedelta(seconds=10),
        run_id: str | None = None,
        standby: Standby | None = None,
    ) -> None:
        """Configure how the ranks are run and restarted, without starting any process yet.

        Args:
            command: the program and its arguments, such as [sys.executable, "train.py"].
            ranks: the number of ranks to run here.
            first_rank: the lowest of them.
            world_size: the number of ranks of the whole crew; None: first_rank + ranks.
            store: the address of a running store ("host:port", "etcd://…", "file://…"). None: a store server is started
                at `host`:`port`, and restarted whenever it dies.
            host: the address on which the store server listens.
            port: its port; 0: any free one.
            restart: decides whether and when a failed rank is restarted; None: exponential backoff, with at most
                3 restarts of a rank in an hour, not counting failures that others caused.
            on_event: called with each event, such as a rank's start or exit. Events about the store, or about a dead
                rank being announced in it, come from other threads.
            on_line: called with each line that a rank prints. The default prints it with a prefix.
            environment: variables for the ranks, in addition to those of this process.
            grace: the time between SIGTERM and SIGKILL when the run is stopped.
            run_id: the name that tells this job from others in the store. None: the name from the environment. If there
                is none, a random name is used if all ranks run here; otherwise the ranks agree on one.
            standby: restart ranks from a process that has done their imports. It needs Linux, and a command that begins
                with sys.executable. None: each restart is a new Python.

        Raises:
            ValueError: an argument is out of its range, `store` is not the address of a store, or a standby cannot run
                the command.
        """
        if not command:
            raise ValueError("command is empty: give a program to run, such as [sys.executable, 'train.py']")
        if ranks < 1:
            raise ValueError(f"ranks is {ranks}: at least one is needed")
        if first_rank < 0:
            raise ValueError(f"first_rank is {first_rank}: ranks count from 0")
        if store is not None:
            store = normalized(store)
            parse(store)
        if standby is not None and not standby.automatic:
            check_command(command)
        self.world_size = world_size if world_size is not None else first_rank + ranks
        if self.world_size < first_rank + ranks:
            grow = ". To add these ranks to a running job on DataParallel, raise it for this launcher alone"
            raise ValueError(
                f"world_size is {self.world_size}: with ranks {first_rank} to {first_rank + ranks - 1} it must be at "
                f"least {first_rank + ranks}{grow if first_rank else ''}"
            )
        self.command = list(command)
        self.exit_code: int | None = None
        self.rescued: Path | None = None
        """After a run that did not end with 0: the folder (COXLESS_RESCUE) in which its ranks have saved their state,
        if they have. It is not deleted."""
        self._restart = restart or backoff()
        self._on_event = on_event
        self._on_line = on_line
        self._environment = dict(environment or {})
        self._grace = grace
        named = wanted_run(run_id, {**os.environ, **self._environment}).run
        # Not where several supervisors run one crew: each would make up a different name.
        self.run_id = named or (uuid.uuid4().hex[:8] if self.world_size == ranks else "")
        """The name of the run; "" if the ranks will agree on one."""
        self._given_store = store
        self._serve_at = (host, port)
        self._first_rank = first_rank
        self._ranks = {rank: Rank(rank, self._restart, self._report) for rank in range(first_rank, first_rank + ranks)}
        self._folder: Path | None = None
        self._server: SupervisedServer | None = None
        self._spawned_server: StoreServer | None = None
        """`coxless run` sets it, since it starts that process before its own imports."""
        self._standby = standby
        self._keeper: Keeper | None = None
        self._snapshot: LedgerKeeper | None = None
        self._savepoints: SavepointKeeper | None = None
        self._group: RankGroup | None = None
        """From when the script is known to keep savepoints."""
        self._failover: Failover | None = None
        self._auth_token: AuthToken | None = None
        self._console: Console | None = None
        """`coxless run` sets it. Without one the ranks have pipes, and no input."""
        self._stops = 0
        self._marker: DeadMarker | None = None
        self._watcher: Watcher | None = None
        self._forwarder: OutputForwarder | None = None
        self._recorder: Recorder | None = None
        self._stop_code: int | None = None
        self._had_to_kill = self._lacks_checkpoint = False
        self._signals_to_forward: deque[int] = deque()
        self._failure: Exception | None = None
        """The death of a thread that the ranks depend on. It ends the run."""
        self._closed = False
        self._reporting = threading.RLock()  # reentrant: `on_event` may call a method that reports an event

    # --- The run

    def start(self) -> None:
        """Start the store server, unless a store was given, and every rank. After an error, nothing is left running.

        Raises:
            CoxlessError: the store cannot be started or reached, another launcher runs one of these ranks, the job
                has another auth token, or the folder in COXLESS_TRACE cannot be written to.
            OSError: the command cannot be executed.
            ValueError: COXLESS_AUTH_TOKEN or COXLESS_AUTH_TOKEN_PATH gives no token.
        """
        try:
            token = self._auth_token or read_token({**os.environ, **self._environment})
            # Recorded like the operations of the ranks: only the supervisor sees when a process has ended.
            self._recorder = recorder_from_env("supervisor", {**os.environ, **self._environment})
            if self._given_store is None:
                self._server = SupervisedServer(*self._serve_at, self._report, self._spawned_server)
                self._server.start()
            patience = self._settings.duration(JOIN_TIMEOUT) or _JOIN_TIMEOUT
            on_linux, alone = sys.platform.startswith("linux"), self.world_size == len(self._ranks)
            script = script_of(self.command) if on_linux and not alone else ""
            self._watcher = Watcher(
                self.store_address, self.run_id, self._ranks.values(), self.world_size, patience.total_seconds(), script
            )
            is_told = _USES_SAVEPOINTS in self._environment or bool(self._settings.resume_from())
            self._watcher.keeps_savepoints = on_linux and is_told
            if on_linux and not alone:
                self._watcher.listing = Listing(self.store_address, prefix_of(self.run_id), self._first_rank, token)
            line = line_of(self.command, self._settings) if on_linux else ()
            tenancy = None if alone or self._failover else Tenancy(line)
            access = self._failover.access if self._failover else tenancy
            opener = self._watcher.opener = access.connect if access else None
            self._watcher.start(cancelled=lambda: self._stop_code is not None)
            if self._given_store is not None:
                expect_ranks(self._given_store, self.run_id, self._ranks, opener)
            self._forwarder = (self._console.forwarder if self._console else OutputForwarder)(self._forward)
            self._folder = Path(tempfile.mkdtemp(prefix="coxless-run-"))
            if on_linux:
                self._snapshot = LedgerKeeper(self._folder / LEDGER_FILE, wrappers_of(self.command))
                place = self._numbers, self.world_size, self.store_address, self.run_id
                rescue, arguments = self._folder / RESCUE_FOLDER, arguments_of(self.command)
                settings = self._settings
                job = Job(*place, script, settings, rescue, self._report_savepoints, arguments, settings.drill())
                record = self._recorder.write if self._recorder else None
                job = job._replace(
                    grace=self._grace.total_seconds(),
                    record=record,
                    line=line,
                    tenancy=tenancy,
                    failover=self._failover,
                    auth_token=token,
                    entropy=first_entropy(None if is_told else settings.checkpoint()),
                    manifest=LedgerManifest(self._snapshot.ledger, project_of(self.command)),
                )
                self._savepoints = SavepointKeeper(job)
            if self._standby is not None:
                folder = self._folder / STANDBY_FOLDER
                on_terminal = self._console.on_terminal if self._console else ()
                self._keeper = Keeper(
                    self._standby, self.command, folder, self._sample_environments, self._report, on_terminal
                )
            planned = self._protected() is not None
            for rank in () if planned else self._ranks:
                if self._stop_code is None:  # a signal may have stopped the run meanwhile
                    self._launch(rank)
            self._marker = DeadMarker(self.store_address, self._marked, run_id=self.run_id, opener=opener)
            for state in self._ranks.values():
                state.marker = self._marker
        except BaseException:
            self.stop(grace=timedelta(0))
            raise

    def poll(self) -> bool:
        """Check the ranks and the store server once, and restart those whose restart is due. Does not block.

        Returns:
            Whether the run is over: all ranks have ended for good, or the store server is lost.
        """
        if self._server is not None:
            self._server.check()
        if self._watcher is None:
            return False
        if self._forwarder is not None and not self._closed:
            of_savepoints = self._savepoints.failure if self._savepoints else None
            self._failure = self._watcher.failure.error or self._forwarder.failure.error or of_savepoints
        if self._failure is not None:
            return True
        if self._failover is not None and self._marker is not None:
            self._watcher.address = self._marker.address = self._failover.store
        if self._is_displaced:
            self._stop_code = self._stop_code or TERMINATED
        if self._keeper is not None and self._restarts_warm and not self._closed:
            pids = [state.process.pid for state in self._ranks.values() if state.process is not None]
            self._keeper.check(pids, trains=self._group is not None and self._group.is_calm)
        if self._snapshot is not None and not self._closed and (refusal := self._snapshot.poll()) and self._savepoints:
            self._savepoints.driver.dispatch(Fatal(refusal))
        held = self._keeper is not None and self._keeper.worth_waiting
        if (group := self._protected()) is not None:
            if not self._closed:
                group.poll(standby_pending=held)
        else:
            self._check_ranks(self._watcher, held=held)
        return self._lost_the_store or all(state.ended is not None for state in self._ranks.values())

    def _protected(self) -> RankGroup | None:
        savepoints, watcher = self._savepoints, self._watcher
        if self._group is None and savepoints and watcher and (savepoints.protects or watcher.keeps_savepoints):
            assert self._forwarder is not None
            self._group = RankGroup(
                list(self._ranks.values()), savepoints, self._launch, self._forwarder.write, self._console
            )
            if self._moves and self._keeper is not None:
                self._keeper.close()  # the next standby knows that the ranks can change
        return self._group

    def _check_ranks(self, watcher: Watcher, *, held: bool) -> None:
        groups, grace = watcher.groups, self._grace.total_seconds()
        if groups.end_ranks(grace):
            self._report(Kind.REGROUPING, detail="a process group of torch.distributed has lost a rank")
        for rank, state in self._ranks.items():
            waited = state.process is None
            if self._console and state.process and self._console.is_at_prompt(state.process.pid):
                state.at_prompt()
            state.check(grace)
            if not waited and groups.undecided(state):
                watcher.hurry()
            elif waited and not held and groups.may_restart(state, now := time.monotonic()):
                state.restart_at = None
                state.restarts.restarted(now)
                try:
                    self._launch(rank)
                except OSError as error:  # no process or memory left, or the program was deleted
                    state.failed(None, None, detail=str(error))

    def run(self, *, handle_signals: bool = False) -> int:
        """Start the ranks, supervise them until all have ended or a stop is requested, and then clean up.

        Args:
            handle_signals: SIGHUP, SIGINT and SIGTERM stop the run, and another SIGINT, more than a second later,
                kills the ranks at once; SIGUSR1 and SIGUSR2 are forwarded to the ranks. Only in the main thread.

        Returns:
            The exit code: 0 if every rank ended with 0; 1 if a rank failed and was not restarted, the store was lost,
            or the final checkpoint may not have been written; 129, 130 or 143 if SIGHUP, SIGINT or SIGTERM stopped the
            run; 137 if it was stopped, and a rank had to be killed because it did not end in time.
        """
        with (
            handling(self.request_stop, self._queue_signal, ctrl_z=self._console is not None)
            if handle_signals
            else contextlib.nullcontext()
        ):
            try:
                self.start()
                while self._stop_code is None and not self.poll():
                    self._forward_signals()
                    if self._group is not None and self._group.is_calm:
                        self._group.wait(_CALM_TICK)
                    else:
                        time.sleep(_TICK)
            finally:
                self.stop()
        assert self.exit_code is not None
        return self.exit_code

    def request_stop(self, code: int = TERMINATED) -> None:
        """Ask the supervisor's `run` method to stop the ranks, and to return the exit code `code`.

        A second call kills the ranks without the grace period. May be called from any thread and from signal handlers.
        """
        if self._stop_code is not None:
            self._grace = timedelta(0)
        self._stop_code, self._stops = code, self._stops + 1
        self._wake()

    def _queue_signal(self, number: int) -> None:
        self._signals_to_forward.append(number)
        self._wake()

    def _wake(self) -> None:
        if self._savepoints is not None:
            self._savepoints.driver.wakeup.set()

    def stop(self, *, grace: timedelta | None = None) -> None:
        """End every rank and then the store server. Further calls do nothing.

        Each rank gets SIGTERM. After `grace` (None: the constructor's value), the rank and all processes that it has
        started get SIGKILL. In a job with savepoints, the ranks first take a last savepoint within that period, and it
        is written to disk. If Ctrl-C has stopped such a job, the ranks get SIGINT instead of SIGTERM.
        """
        if self._closed:
            return
        if grace is not None:
            self._grace = grace
        if self._watcher is not None:
            self._watcher.claims.stopping = True
        is_interrupted = self._stops and any(state.ended is None for state in self._ranks.values())
        if self.running() or is_interrupted:  # no rank runs while the last checkpoint is written
            self._report(Kind.STOPPING)
        since = time.monotonic()
        if (group := self._protected()) is not None:
            group.take_last(lambda: self._grace.total_seconds())  # a second signal sets it to 0
        if self._savepoints is not None:
            self._savepoints.allow_sigterm()
        running = [(rank, state.process) for rank, state in self._ranks.items() if state.process is not None]
        ctrl_c = group is not None and self._stop_code == STOPPING[signal.SIGINT]  # passed on as a terminal would
        for _, process in running:
            # SIGTERM spares its process group: a rank that is saving its state would fail if one of its workers died.
            process.signal(signal.SIGINT if ctrl_c else signal.SIGTERM, group=ctrl_c)
            process.signal(signal.SIGCONT, group=True)  # a stopped process does not handle SIGTERM
        if self._console is not None:
            self._console.end_input()
        try:
            if self._savepoints is not None:
                self._savepoints.resume_ranks()
            self._wait_for_the_end(running, since)
        except BaseException:  # Ctrl-C again
            self._grace = timedelta(0)
            self._wait_for_the_end(running, since)
            raise
        finally:
            self._closed = True
            self._close()
        if self.exit_code is None:
            self.exit_code = self._outcome()

    def _outcome(self) -> int:
        if self._stop_code is not None:
            return KILLED if self._had_to_kill else self._stop_code
        well = not self._lost_the_store and all(state.ended is Kind.FINISHED for state in self._ranks.values())
        return ALL_ENDED_WELL if well and not (self._lacks_checkpoint or self._failure) else SOME_RANK_FAILED

    def _wait_for_the_end(self, running: list[tuple[int, RankProcess]], since: float) -> None:
        killed_at = math.inf
        while running:
            over = time.monotonic() - since >= self._grace.total_seconds()  # a second Ctrl-C sets the grace to 0
            running = [
                (rank, process)
                for rank, process in running
                if (not over and process.leaves_others()) or not self._ranks[rank].has_ended(process)
            ]
            if over and running:
                self._had_to_kill, killed_at = True, min(killed_at, time.monotonic())
                for _, process in running:
                    process.signal(signal.SIGKILL, group=True)
            while running and time.monotonic() - killed_at >= _TO_DIE:
                rank, process = running.pop()
                logger.error(
                    "rank %d (pid %d) has survived SIGKILL for %g s, and is left behind", rank, process.pid, _TO_DIE
                )
                self._ranks[rank].abandon()
            self._forward_signals()
            time.sleep(_TICK)

    def _forward_signals(self) -> None:
        while self._signals_to_forward:
            number = self._signals_to_forward.popleft()
            if number == signal.SIGTSTP and self._console is not None:
                self._suspend(self._console)
            else:
                self._signal_ranks(number)

    def _signal_ranks(self, number: int, *, group: bool = False) -> None:
        for state in self._ranks.values():
            if state.process is not None:
                state.process.signal(number, group=group)

    def _suspend(self, console: Console) -> None:
        """Ctrl-Z. The ranks have sessions of their own, so the terminal does not stop them."""
        self._signal_ranks(signal.SIGSTOP, group=True)
        with console.released():
            suspend()
        self._signal_ranks(signal.SIGCONT, group=True)
        if self._group is not None:
            self._group.was_suspended = True

    def _close(self) -> None:
        if self._keeper is not None:
            self._keeper.close()
        unsaved = False
        if self._savepoints is not None:
            finished = self._outcome() == ALL_ENDED_WELL
            self._savepoints.close(lambda: self._stops > 1, finished=finished)
            unsaved = self._savepoints.rescued
        if self._snapshot is not None:
            self._snapshot.close()
        if self._marker is not None:
            # Nobody reads marks in a store server that is about to end. But a mark that is being written needs it
            # until then.
            self._marker.close(patience=2.0, write=self._server is None)
        if self._watcher is not None:
            ended = all(state.ended is not None for state in self._ranks.values())
            self._watcher.close(stopped=not ended, write=self._server is None)
        if self._server is not None:
            self._server.close()
        if self._forwarder is not None:
            self._forwarder.close()
        if self._savepoints is not None:
            self._savepoints.say_last_words()
        if self._failure is not None:
            logger.error("the launcher ends: %s", printable(str(self._failure)))
        elif self._group is not None and self._group.reason and not self._is_displaced:  # after the traceback
            logger.error("the %s ends: %s", "launcher" if self._vacates else "job", printable(self._group.reason))
        if self._folder is not None:
            if self._outcome() == ALL_ENDED_WELL and lacks_last_checkpoint(self._folder):
                self._lacks_checkpoint = True
                logger.error("the ranks have finished, but the checkpoint folder has not confirmed their last state")
            self.rescued = clean_up(self._folder, finished=self._outcome() == ALL_ENDED_WELL and not unsaved)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    # --- For callers of `start` and `poll`

    @property
    def store_address(self) -> str:
        """The store's address: as given to the constructor, with its password, or the local server's "host:port"."""
        if self._given_store is not None:
            return self._given_store.removeprefix("tcp://")
        if self._server is None:
            raise RuntimeError("the run has not been started")
        return self._server.server.address

    @property
    def store_pid(self) -> int | None:
        """The process id of the store server that this supervisor has started; None if it uses an external store."""
        return None if self._server is None else self._server.server.pid

    def pid(self, rank: int) -> int | None:
        """The process id of the rank; None while it has no process. Raises ValueError for a rank not run here."""
        process = self._known(rank).process
        return None if process is None else process.pid

    def running(self) -> tuple[int, ...]:
        """The ranks that have a process now."""
        return tuple(rank for rank, state in self._ranks.items() if state.process is not None)

    def kill(self, rank: int, number: int = signal.SIGKILL) -> bool:
        """Send the signal `number` to the rank's process, if it has one. Raises ValueError for a rank not run here.

        Returns:
            Whether the signal was sent.
        """
        process = self._known(rank).process
        return process is not None and process.signal(number)

    @property
    def _settings(self) -> Settings:
        return Settings({**os.environ, **self._environment})

    @property
    def _restarts_warm(self) -> bool:
        """Whether the standby serves this job. An automatic one waits until the script turns out to keep savepoints."""
        return self._standby is not None and (self._group is not None or not self._standby.automatic)

    @property
    def _moves(self) -> bool:
        """Whether the plans of several machines give the processes here their ranks."""
        return self._group is not None and self.world_size > len(self._ranks)

    @property
    def _is_displaced(self) -> bool:
        return self._failover is not None and self._failover.is_displaced

    @property
    def _vacates(self) -> bool:
        """Whether the job goes on without this launcher."""
        return self._savepoints is not None and self._savepoints.driver.state.end.vacates

    @property
    def _numbers(self) -> range:
        """The ranks of the processes here. With savepoints they are lower while the job lacks a machine."""
        given = range(self._first_rank, self._first_rank + len(self._ranks))
        return self._savepoints.start.ranks if self._savepoints and self._moves else given

    @property
    def _lost_the_store(self) -> bool:
        return self._server is not None and self._server.lost

    def _number_of(self, rank: int) -> int:
        return self._numbers[rank - self._first_rank]

    def _known(self, rank: int) -> Rank:
        if rank not in self._ranks:
            raise ValueError(f"rank {rank} does not run here: these are ranks {min(self._ranks)} to {max(self._ranks)}")
        return self._ranks[rank]

    # --- The ranks

    def _place_of(self, rank: int, store: str) -> dict[str, str]:
        """The variables that tell a rank who it is, and where the others are."""
        return rank_environment(
            rank=self._number_of(rank),
            local_rank=rank - self._first_rank,
            ranks=len(self._ranks),
            world_size=self._savepoints.start.world_size if self._savepoints and self._moves else self.world_size,
            restarts=self._ranks[rank].restarts.count,
            max_restarts=self._restart.max_restarts,
            store=store,
            run_id=self.run_id,
        )

    def _environment_of(self, rank: int, store: str) -> dict[str, str]:
        assert self._folder is not None
        environment = self._place_of(rank, store)
        environment[RESCUE] = str(self._folder / RESCUE_FOLDER)
        environment["TORCHELASTIC_ERROR_FILE"] = str(self._folder / f"error-{rank}.json")  # torch's `record` writes it
        if self._savepoints is not None:
            environment[messages.ADDRESS] = self._savepoints.address(rank - self._first_rank)
        if len(self._ranks) > 1 and variable("OMP_NUM_THREADS", os.environ) is None:
            environment["OMP_NUM_THREADS"] = "1"  # as torchrun does; otherwise each rank uses all cores
        environment = environment | self._environment
        if self._savepoints is not None:
            environment |= hash_variable(self._savepoints.entropy, self._number_of(rank), {**os.environ, **environment})
        return environment

    def _seed_of(self, rank: int) -> dict[str, str]:
        """Any script may turn out to keep savepoints. One that is restarted without them draws anew."""
        is_first = not self._ranks[rank].restarts.count and is_own_python(self.command)
        if self._savepoints is None or not (self._group or is_first):
            return {}
        return {SEED: rank_seed(self._savepoints.entropy, self._number_of(rank))}

    def _snapshot_variables(self, rank: int) -> dict[str, str]:
        """As with the seed, the Pythons of another program get it only in a job with savepoints."""
        if self._snapshot is None or not (self._group or is_own_python(self.command)):
            return {}
        restarted = self._ranks[rank].restarts.count > 0
        return self._snapshot.variable(restarted=restarted, has_savepoints=self._group is not None)

    def _sample_environments(self) -> list[dict[str, str]]:
        """Two processes of each rank: they differ in every variable in which any two processes may."""
        moves, alone = self._moves, self.world_size == len(self._ranks)
        later = ANY_LATER_STORE if moves or (self._savepoints is not None and alone) else None
        varying = _PER_PROCESS + _PER_PLAN * moves
        snapshot = self._snapshot_variables(self._first_rank)
        return [
            whole_environment(self._environment_of(rank, store) | snapshot | dict.fromkeys(varying, life))
            for rank in self._ranks
            for life, store in (("0", self.store_address), ("1", later or self.store_address))
        ]

    def _launch(self, rank: int) -> None:
        assert self._forwarder is not None and self._folder is not None
        forwarder, folder = self._forwarder, self._folder
        keeper = self._keeper if self._restarts_warm or not self._ranks[rank].restarts.count else None
        if self._snapshot is not None and self._group is not None and (refusal := self._snapshot.check_programs()):
            raise CoxlessError(refusal)

        def start(end_file: Path) -> RankProcess:
            store = (self._group and self._group.store) or self.store_address
            environment = {END_FILE: str(end_file), **self._environment_of(rank, store), **self._seed_of(rank)}
            environment |= self._snapshot_variables(rank)
            process = RankProcess(self._number_of(rank), self.command, environment, forwarder, folder, keeper)
            if keeper is None:
                process.origin = _NO_STANDBY if self._standby is None else _NO_DEFAULT_STANDBY
            return process

        self._ranks[rank].launch(folder, start)

    def _forward(self, rank: int, stream: str, line: str) -> None:
        if stream == "stderr" and rank in (numbers := self._numbers):
            self._ranks[self._first_rank + numbers.index(rank)].printed(without_colors(line[:1000]))
        self._on_line(rank, stream, line)
        if rank == self._first_rank and "environment variable MASTER_ADDR expected" in line:
            logger.warning("this store gives the ranks no MASTER_ADDR. If they call coxless.track(), add --savepoints")

    def _marked(self, rank: int, tokens: tuple[str, ...]) -> None:
        self._report(Kind.MARKED_DEAD, rank, detail=", ".join(map(without_run, tokens)))

    # --- Events

    def _report(
        self,
        kind: Kind,
        rank: int | None = None,
        *,
        pid: int | None = None,
        code: int | None = None,
        signal: int | None = None,
        detail: str = "",
    ) -> None:
        restarts = 0 if rank is None else self._ranks[rank].restarts.count
        rank = None if rank is None else self._number_of(rank)
        event = Event(kind, time.monotonic(), rank, pid, restarts, code, signal, detail)
        fields = {"pid": pid, "restarts": restarts, "code": code, "signal": signal, "detail": detail}
        happened(event.name, logger, logging.DEBUG, "%s", event, rank=rank, **fields)
        if self._recorder is not None:
            self._recorder.event(str(kind), rank, pid=pid, restarts=restarts, code=code, signal=signal, detail=detail)
        self._tell(event)

    def _report_savepoints(self, name: str, rank: int | None, detail: str, **fields: object) -> None:
        event = Event(Kind.SAVEPOINTS, time.monotonic(), rank, detail=detail, event=name)
        happened(name, logger, logging.DEBUG, "%s", event, rank=rank, **fields)
        if self._recorder is not None:
            self._recorder.write("savepoints", event=name, rank=rank, e=time.monotonic_ns(), **fields)
        self._tell(event)

    def _tell(self, event: Event) -> None:
        if self._on_event is not None:
            try:
                with self._reporting:
                    self._on_event(event)
            except Exception:  # an error in the callback must not end the supervisor and leave the ranks running
                logger.exception("the on_event callback failed at %r", event)
