"""Runs the ranks of a machine, restarts those that fail or hang, and tells the crew at once which are dead.

It knows savepoints only as an `Extension`. If the supervisor is killed itself (SIGKILL), its ranks and its store server
end too (Linux only). Processes that the ranks had started go on, and the run's temporary folder stays.
"""

import contextlib
import logging
import os
import signal
import tempfile
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

from coxless.launcher import run_folder
from coxless.launcher.command_line import line_of, script_of, wrappers_of
from coxless.launcher.contacts import Listing
from coxless.launcher.dead_marks import DeadMarker, expect_ranks, mark_dead
from coxless.launcher.event_log import EventLog
from coxless.launcher.events import Event, Exited, Kind, RestartPolicy, backoff
from coxless.launcher.extension import USES_SAVEPOINTS, Extension, Launch
from coxless.launcher.identity import Line
from coxless.launcher.output import OnLine, OutputForwarder, print_line, without_colors
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import rank_environment
from coxless.launcher.rank_starter import RankStarter
from coxless.launcher.run_folder import LEDGER_FILE, RESCUE_FOLDER, STANDBY_FOLDER, clean_up, lacks_last_checkpoint
from coxless.launcher.shutdown import Shutdown
from coxless.launcher.signals import STOPPING, handling, suspend
from coxless.launcher.source_snapshot.keeper import LedgerKeeper
from coxless.launcher.standby.keeper import Keeper, Standby, check_command
from coxless.launcher.tenancy import Tenancy
from coxless.launcher.terminal.console import Console
from coxless.launcher.watch.store_server import SupervisedServer
from coxless.launcher.watch.watcher import Watcher
from coxless.protocol.keys import without_run
from coxless.protocol.text import printable
from coxless.runtime import reprieve
from coxless.runtime.config import JOIN_TIMEOUT, Settings
from coxless.runtime.moving import STORE_FILE, Whereabouts
from coxless.runtime.recording import recorder_from_env
from coxless.runtime.run_identity import prefix_of, wanted_run
from coxless.runtime.secret import AuthToken, read_token
from coxless.stores.address import normalized, parse
from coxless.stores.server import StoreServer

if TYPE_CHECKING:  # a job on one machine does not load it
    from coxless.launcher.failover.service import Failover

__all__ = ["INTERRUPTED", "Event", "Exited", "Kind", "RestartPolicy", "Standby", "Supervisor", "backoff", "mark_dead"]

logger = logging.getLogger(__name__)

ALL_ENDED_WELL = 0
SOME_RANK_FAILED = 1
INTERRUPTED = 130
TERMINATED = 143
KILLED = 137

_GRACE = 10.0
_TICK = 0.01
_CALM_TICK = 0.1
"""While all ranks train: with cold caches a poll takes 0.3 ms of their cores. A fault ends the wait at once."""
_JOIN_TIMEOUT = timedelta(minutes=5)  # as that of `join`


class Supervisor:
    """Runs `command` in one process for each rank of this machine, and restarts the ranks that fail.

    The ranks are first_rank … first_rank + ranks - 1. Call `run()`; or call `start()`, then `poll()` until it returns
    True, then `stop()`. A `with` block starts and stops.

    `start`, `poll` and `run` must be called by the same thread. On Linux the ranks die when that thread ends. Ranks
    forked from a standby (a process that has imported torch in advance) die when the main thread ends. `pid`,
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
        grace: timedelta | None = None,
        run_id: str | None = None,
        standby: Standby | None = None,
        extension: Callable[[Launch], Extension] | None = None,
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
            grace: the time between SIGTERM and SIGKILL when the run is stopped. None: 10 s, and beyond that for as long
                as a rank finishes its step and makes progress in saving the training state.
            run_id: the name that tells this job from others in the store. None: the name from the environment. If there
                is none, a random name is used if all ranks run here; otherwise the ranks agree on one.
            standby: restart ranks from a process that has imported torch. It needs Linux, and a command that begins
                with sys.executable. None: each restart is a new Python.
            extension: `coxless run` passes the launcher's side of savepoints. None: a script gets no savepoints.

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
        self._events = EventLog(on_event)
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
        self._starter: RankStarter | None = None
        self._new_extension, self._extension = extension, Extension()
        self._failover: Failover | None = None
        self._whereabouts: Callable[[], Whereabouts] | None = None
        self._told: Whereabouts | None = None
        self._untold: Whereabouts | None = None
        self._auth_token: AuthToken | None = None
        self._console: Console | None = None
        """`coxless run` sets it. Without one the ranks have pipes, and no input."""
        self._replica_number: int | None = None
        self._stops = 0
        self._marker: DeadMarker | None = None
        self._watcher: Watcher | None = None
        self._forwarder: OutputForwarder | None = None
        self._snapshot: LedgerKeeper | None = None
        self._shutdown: Shutdown | None = None
        self._stop_code: int | None = None
        self._lacks_checkpoint = self._has_trained_with_savepoints = False
        self._signals_to_forward: deque[int] = deque()
        self._failure: Exception | None = None
        """The death of a thread that the ranks depend on. It ends the run."""
        self._closed = False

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
            token = self._auth_token = self._auth_token or read_token({**os.environ, **self._environment})
            # Recorded like the operations of the ranks: only the supervisor sees when a process has ended.
            self._events.recorder = recorder_from_env("supervisor", {**os.environ, **self._environment})
            if self._given_store is None:
                self._server = SupervisedServer(*self._serve_at, self._report, self._spawned_server)
                self._server.start()
            patience = self._settings.duration(JOIN_TIMEOUT) or _JOIN_TIMEOUT
            alone = self.world_size == len(self._ranks)
            script = "" if alone else script_of(self.command)
            self._watcher = Watcher(
                self.store_address, self.run_id, self._ranks.values(), self.world_size, patience.total_seconds(), script
            )
            self._watcher.keeps_savepoints, self._watcher.token = self._declares_savepoints, token
            self._watcher.runs_store = lambda: self._own_failover.is_host if self._own_failover else bool(self._server)
            if not alone:
                self._watcher.listing = Listing(self.store_address, prefix_of(self.run_id), self._first_rank, token)
            line = line_of(self.command, self._settings)
            tenancy = None if alone or self._failover else Tenancy(line)
            access = self._own_failover.access if self._own_failover else tenancy
            opener = self._watcher.opener = access.connect if access else None
            self._watcher.start(cancelled=lambda: self._stop_code is not None)
            if self._given_store is not None:
                expect_ranks(self._given_store, self.run_id, self._ranks, opener)
            self._forwarder = (self._console.forwarder if self._console else OutputForwarder)(self._forward)
            self._folder = Path(tempfile.mkdtemp(prefix="coxless-run-"))
            self._follow_the_store()
            self._snapshot = LedgerKeeper(self._folder / LEDGER_FILE, wrappers_of(self.command))
            if self._new_extension is not None:
                self._extension = self._new_extension(self._launch_of(line, tenancy, token))
            elif self._declares_savepoints:
                raise ValueError("the script keeps savepoints, which need `coxless run` and its package of savepoints")
            starter = self._starter = self._new_starter()
            for rank in () if self._extension_restarts() else self._ranks:
                if self._stop_code is None:  # a signal may have stopped the run meanwhile
                    starter.start(rank)
            self._marker = DeadMarker(self.store_address, self._marked, run_id=self.run_id, opener=opener)
            for state in self._ranks.values():
                state.marker, state.flush_output = self._marker, self._forwarder.flush
                if self._failover is not None:
                    state.on_members = self._failover.tell
        except BaseException:
            self.stop(grace=timedelta(0))
            raise

    def poll(self) -> bool:
        """Check the ranks and the store server once, and restart those whose restart is due.

        It does not block, except for up to a second while the last lines of a failed rank reach `on_line`.

        Returns:
            Whether the run is over: all ranks have ended for good, or the store server is lost.
        """
        if self._server is not None:
            self._server.check()
        if self._watcher is None:
            return False
        if self._forwarder is not None and not self._closed:
            self._failure = (
                self._watcher.failure.error or self._forwarder.failure.error or self._extension.status.failure
            )
        self._follow_the_store()
        if self._failover is not None and self._failover.has_ranks_on_the_protocol:
            self._failure = self._failure or self._failover.voter.dismissal
        if self._failure is not None:
            return True
        if self._is_displaced:
            self._stop_code = self._stop_code or TERMINATED
        keeper = self._starter.keeper if self._starter else None
        if keeper and not self._closed:
            keeper.check([each.process.pid for each in self._ranks.values() if each.process], trains=self._trains)
        if self._snapshot is not None and not self._closed and (refusal := self._snapshot.poll()):
            self._extension.fail(refusal)
        held = keeper is not None and keeper.worth_waiting
        if not self._extension_restarts():
            self._check_ranks(self._watcher, held=held)
        elif not self._closed:
            self._extension.poll(standby_pending=held)
            self._has_trained_with_savepoints |= self._extension.status.is_calm
        return self._lost_the_store or all(state.ended is not None for state in self._ranks.values())

    def _follow_the_store(self) -> None:
        """Pass a move of the job's store on to the ranks, and to this supervisor's own connections."""
        if self._own_failover is not None and self._watcher is not None and self._marker is not None:
            self._given_store = self._watcher.address = self._marker.address = self._own_failover.store
        if self._whereabouts is None or self._folder is None or self._closed or self._is_displaced:
            return
        if (now := self._whereabouts()) != self._told or not os.path.exists(self._folder / run_folder.WHEREABOUTS_FILE):
            try:
                run_folder.write_whereabouts(self._folder, now)
            except OSError as error:
                if self._untold != now:
                    logger.error("the ranks cannot be told of lost machines, or of a move of the store: %s", error)
                self._untold = now
            else:
                self._told = now

    def _extension_restarts(self) -> bool:
        """Whether the extension restarts the ranks. It takes over once the script is known to keep savepoints."""
        is_new = self._extension.take_over(is_known=self._watcher is not None and self._watcher.keeps_savepoints)
        status = self._extension.status
        if is_new and status.ranks is not None and self._starter and self._starter.keeper:
            self._starter.keeper.close()  # the next standby knows that the ranks can change
        return status.in_charge

    def _check_ranks(self, watcher: Watcher, *, held: bool) -> None:
        groups, grace = watcher.groups, self._grace_seconds()
        if groups.end_ranks(grace):
            self._report(Kind.REGROUPING, detail="a process group of torch.distributed has lost a rank")
        for rank, state in self._ranks.items():
            waited = state.process is None
            if self._console and state.process and self._console.is_at_prompt(state.process.pid):
                state.at_prompt()
            state.check(grace, self._is_saving)
            if not waited and groups.undecided(state):
                watcher.hurry()
            elif waited and not held and groups.may_restart(state, now := time.monotonic()):
                state.restart_at = None
                state.restarts.restarted(now)
                try:
                    self._start_rank(rank)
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
                    if self._extension.status.is_calm:
                        self._extension.wait(_CALM_TICK)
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
        self._extension.wake()

    def _queue_signal(self, number: int) -> None:
        self._signals_to_forward.append(number)
        self._extension.wake()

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
        since, has_savepoints = time.monotonic(), self._extension_restarts()
        self._extension.before_sigterm(self._grace_seconds)
        shutdown = self._shutdown = Shutdown(self._ranks.values(), since)
        shutdown.ask(ctrl_c=has_savepoints and self._stop_code == STOPPING[signal.SIGINT])
        if self._console is not None:
            self._console.end_input()
        try:
            self._extension.after_sigterm()
            shutdown.wait(self._grace_seconds, self._is_saving, self._pause)
        except BaseException:  # Ctrl-C again
            self._grace = timedelta(0)
            shutdown.wait(self._grace_seconds, self._is_saving, self._pause)
            raise
        finally:
            self._closed = True
            self._close()
        if self.exit_code is None:
            self.exit_code = self._outcome()

    def _outcome(self) -> int:
        if self._stop_code is not None:
            return KILLED if self._shutdown and self._shutdown.had_to_kill else self._stop_code
        well = not self._lost_the_store and all(state.ended is Kind.FINISHED for state in self._ranks.values())
        return ALL_ENDED_WELL if well and not (self._lacks_checkpoint or self._failure) else SOME_RANK_FAILED

    def _grace_seconds(self) -> float:
        return _GRACE if self._grace is None else self._grace.total_seconds()  # a second signal sets it to 0

    def _is_saving(self) -> bool:
        return self._grace is None and self._folder is not None and reprieve.is_asked(self._folder)

    def _pause(self) -> None:
        self._forward_signals()
        self._follow_the_store()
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
        self._extension.note_suspension()

    def _close(self) -> None:
        if self._starter and self._starter.keeper:
            self._starter.keeper.close()
        unsaved = self._extension.close(lambda: self._stops > 1, finished=self._outcome() == ALL_ENDED_WELL)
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
        self._extension.say_last_words()
        if self._failure is not None:
            logger.error("the launcher ends: %s", printable(str(self._failure)))
        elif (reason := self._extension.status.reason) and not self._is_displaced:  # after the traceback
            logger.error("the %s ends: %s", "launcher" if self._vacates else "job", printable(reason))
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
    def _declares_savepoints(self) -> bool:
        return USES_SAVEPOINTS in self._environment

    @property
    def _own_failover(self) -> Failover | None:
        """The job's failover, if the job's store is this supervisor's too. A replica has one of its own."""
        return None if self._given_store is None else self._failover

    @property
    def _is_displaced(self) -> bool:
        return self._failover is not None and self._failover.is_displaced

    @property
    def _trains(self) -> bool:
        """Whether the ranks here are in their tracked loops, or, without savepoints, all in a crew."""
        if (status := self._extension.status).in_charge:
            return status.is_calm
        return all(state.token for state in self._ranks.values() if state.ended is None)

    @property
    def _vacates(self) -> bool:
        """Whether the job goes on without this launcher."""
        return self._extension.status.vacates

    @property
    def _numbers(self) -> range:
        """The ranks of the processes here. With savepoints they are lower while the job lacks a machine."""
        given = range(self._first_rank, self._first_rank + len(self._ranks))
        return given if (planned := self._extension.status.ranks) is None else planned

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
        planned = self._extension.status.world_size
        told = (
            {STORE_FILE: str(self._folder / run_folder.WHEREABOUTS_FILE)} if self._whereabouts and self._folder else {}
        )
        return told | rank_environment(
            rank=self._number_of(rank),
            local_rank=rank - self._first_rank,
            ranks=len(self._ranks),
            world_size=self.world_size if planned is None else planned,
            restarts=self._ranks[rank].restarts.count,
            max_restarts=self._restart.max_restarts,
            store=store,
            run_id=self.run_id,
        )

    def _launch_of(self, line: Line, tenancy: Tenancy | None, token: AuthToken | None) -> Launch:
        assert self._folder is not None and self._forwarder is not None and self._snapshot is not None
        return Launch(
            command=self.command,
            line=line,
            settings=self._settings,
            is_declared=self._declares_savepoints,
            ranks=list(self._ranks.values()),
            world_size=self.world_size,
            store=self.store_address,
            run_id=self.run_id,
            grace=self._grace_seconds(),
            rescue=self._folder / RESCUE_FOLDER,
            sources=self._snapshot.ledger,
            events=self._events,
            failover=self._own_failover,
            tenancy=tenancy,
            auth_token=token,
            console=self._console,
            start_rank=self._start_rank,
            write=self._forwarder.write,
        )

    def _new_starter(self) -> RankStarter:
        assert self._folder is not None and self._forwarder is not None
        starter = RankStarter(
            command=self.command,
            ranks=self._ranks,
            is_alone=self.world_size == len(self._ranks),
            given=self._environment,
            place_of=self._place_of,
            number_of=self._number_of,
            store=lambda: self.store_address,
            folder=self._folder,
            forwarder=self._forwarder,
            sources=self._snapshot,
            extension=self._extension,
            store_moves=self._failover is not None,
            token=self._auth_token,
        )
        if self._standby is not None:
            folder, on_terminal = self._folder / STANDBY_FOLDER, self._console.on_terminal if self._console else ()
            modules, samples = self._extension.modules, starter.sample_environments
            starter.keeper = Keeper(self._standby, self.command, modules, folder, samples, self._report, on_terminal)
        return starter

    def _start_rank(self, rank: int) -> None:
        assert self._starter is not None
        self._starter.start(rank)

    def _forward(self, rank: int, stream: str, line: str) -> None:
        if rank in (numbers := self._numbers):
            self._ranks[self._first_rank + numbers.index(rank)].printed(stream, without_colors(line[:1000]))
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
        event = Event(kind, time.monotonic(), rank, pid, restarts, code, signal, detail, replica=self._replica_number)
        self._events.report(event)
