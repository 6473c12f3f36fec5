"""Shows the state machine of the savepoints the ranks' processes, and performs its effects on them."""

import signal
import time
from collections.abc import Callable, Sequence

from coxless._internal.stacks import STACK_SIGNAL
from coxless.errors import CoxlessError
from coxless.launcher.events import Kind
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import RankProcess, state_of
from coxless.launcher.terminal.console import Console
from coxless.savepoints import faults, vitals
from coxless.savepoints.launcher.drivers.keeper import Keeper
from coxless.savepoints.launcher.drivers.out_of_memory import OutOfMemory
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.state import GroupPhase
from coxless.savepoints.messages import TICK, WAITED
from coxless.savepoints.records import Outcome
from coxless.stores.address import TcpAddress

_READ_PROC_EVERY = 0.5


class RankGroup:
    """Takes the place of the ranks' own restarts. The supervisor's thread calls its methods."""

    def __init__(
        self,
        ranks: Sequence[Rank],
        keeper: Keeper,
        launch: Callable[[int], None],
        write: Callable[[int, str, str], None],
        console: Console | None = None,
    ) -> None:
        """launch: starts a rank's process. write: adds text to a rank's stream."""
        self._ranks, self._answers, self._driver = ranks, keeper.answers, keeper.driver
        self._launch, self._write = launch, write
        self.store: str | None = None
        """The address at which the ranks of a restart meet. The job's store has the keys of the first start."""
        self.reason = ""
        """Why the job has failed."""
        self.was_suspended = False
        """Set it after Ctrl-Z, so that the time since the last poll is no hang."""
        self._console, self._ticks = console, dict[int, int]()
        self._read_at, self._out_of_memory = 0.0, OutOfMemory(keeper.driver)
        self._awaited: set[RankProcess] = set()
        self._kernel: dict[int, tuple[bool, bool]] = {}
        """By pid: whether it is stopped, and whether it is exiting."""
        for rank in ranks:
            rank.keeps_savepoints()
        keeper.protect(started=any(rank.process is not None or rank.returncode is not None for rank in ranks))

    @property
    def is_calm(self) -> bool:
        """Whether all ranks train."""
        state = self._driver.state
        trains = all(each.in_loop and not each.signalled for each in state.ranks)
        return trains and state.group.phase is GroupPhase.RUNNING

    def wait(self, seconds: float) -> None:
        """Sleep so long, unless a rank ends or fails, or the start is halted."""
        processes = {rank.process for rank in self._ranks if rank.process is not None}
        for process in processes - self._awaited:
            process.call_at_exit(self._driver.wakeup.set)
        self._awaited = processes
        self._driver.wakeup.wait(seconds)

    def poll(self, *, standby_pending: bool = False) -> None:
        """Look at the processes, and do what is due. Does not block."""
        driver = self._driver
        alive = [rank.process for rank in self._ranks if rank.process is not None and not rank.has_ended(rank.process)]
        if time.monotonic() - self._read_at >= _READ_PROC_EVERY:
            self._read_at = time.monotonic()
            self._kernel = {each.pid: (state_of(each.pid) == "T", each.is_exiting()) for each in alive}
        if driver.job.alone and any(rank.taken_by for rank in self._ranks):
            driver.dispatch(on.Fatal("another launcher has taken over a rank"))
        with driver.lock:
            start, processes = driver.start, tuple(map(self._process, range(len(self._ranks))))
            self._answers.settle_exits(processes)
            told = tuple(start.raised.items()), start.refusal, start.drilled, start.timeout
            stall = driver.board.get(0, vitals.Kind.HUNG)
            stalled = stall.ranks if stall else ()
            self._out_of_memory.check()
            waits = self._out_of_memory.delays_restart() or standby_pending
            effects = driver.dispatch(on.Polled(processes, *told, waits, stalled, self.was_suspended))
            self.was_suspended = False
        for effect in effects:
            self._perform(effect)

    def take_last(self, grace: Callable[[], float]) -> None:
        """Before the ranks are stopped: wait for a savepoint at their next step, if one can come within the grace."""
        while not self._driver.state.leaving:
            self._driver.dispatch(on.StopRequested(grace()))
            self.poll()
            time.sleep(0.005)

    def _process(self, number: int) -> on.Process:
        rank, finished = self._ranks[number], number in self._driver.start.finished
        wrapped = self._driver.start.wrapped.get(number)
        own = wrapped.poll(wrapper_has_ended=rank.process is None) if wrapped else None
        watchdog = faults.of_the_watchdog(rank.watchdog_line)
        if rank.process is None:
            printed = faults.raised_in(list(rank.last_lines), rank.returncode) if rank.returncode else None
            if rank.has_quit_debugger(rank.returncode):
                printed = faults.DEBUGGER_QUIT
            code, pids = rank.returncode or 0, rank.leftovers()
            return on.Process(code, pids, watchdog or printed, finished, tracked_code=own)
        pid, waited = rank.process.pid, self._driver.start.rows[number][WAITED]
        stopped, exiting = self._kernel.get(pid, (False, False))
        prompt = self._is_at_prompt(number, pid)
        return on.Process(None, (pid,), watchdog, finished, stopped, exiting, waited, prompt, own)

    def _is_at_prompt(self, number: int, pid: int) -> bool:
        if self._console is None:
            return False
        if (tick := self._driver.start.rows[number][TICK]) != self._ticks.get(number, tick):
            self._console.stepped(pid)
        self._ticks[number] = tick
        return self._console.is_at_prompt(pid)

    def _perform(self, effect: do.ProcessEffect) -> None:
        match effect:
            case do.StartRanks():
                self._start(effect)
            case do.Kill(rank):
                self._ranks[rank].end_with_the_others("the launcher ends all ranks together")
            case do.DumpStacks(rank, reason) if (process := self._ranks[rank].process) is not None:
                self._ranks[rank].report_hang(reason)
                process.signal_main_thread(STACK_SIGNAL)
                process.signal(signal.SIGCONT)
            case do.Abandon(rank):
                self._ranks[rank].abandon()
            case do.Charge(rank):
                for each in self._driver.dispatch(on.Charged(self._ranks[rank].charge())):
                    self._perform(each)
            case do.EndRanks(result, traceback):
                self.reason = result.reason
                if traceback is not None:
                    self._write(traceback[0], "stderr", traceback[1])
                for each in self._ranks:
                    each.end(Kind.FINISHED if result.outcome is Outcome.FINISHED else Kind.GAVE_UP)

    def _start(self, effect: do.StartRanks) -> None:
        self.store = str(TcpAddress(*effect.rendezvous))
        try:
            for number, rank in enumerate(self._ranks):
                if effect.again:
                    rank.restarts.restarted(time.monotonic(), counts=number == effect.culprit)
                rank.ended = None
                self._launch(rank.number)
        except (OSError, RuntimeError, CoxlessError) as error:  # no process or memory is left
            self._driver.dispatch(on.Fatal(f"the ranks cannot be {'re' * effect.again}started: {error}"))
