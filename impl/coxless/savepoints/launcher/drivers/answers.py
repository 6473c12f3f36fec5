"""Answers the calls of the ranks that have said hello, each in the thread of its connection."""

import logging
import mmap
import os
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from coxless._internal.processes import stat_fields
from coxless.protocol.text import printable
from coxless.savepoints import calls, messages
from coxless.savepoints.exit_codes import ExitCode
from coxless.savepoints.launcher.drivers import sharing
from coxless.savepoints.launcher.drivers.cluster.messenger import Messenger
from coxless.savepoints.launcher.drivers.cluster.transfer import fill
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.health.comparison import Comparison
from coxless.savepoints.launcher.drivers.health.monitor import Monitor
from coxless.savepoints.launcher.drivers.server import Reply, Start
from coxless.savepoints.launcher.drivers.verdicts import Drill, Verdicts
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.hangs import awaits_readers
from coxless.savepoints.launcher.lifecycle.rounds import PATIENCE
from coxless.savepoints.messages import TICK, Result
from coxless.savepoints.progress import count
from coxless.savepoints.vitals import Finding

logger = logging.getLogger(__name__)

_NOT_EXACT = (
    "the resume at step %d is not exact. Mend the difference that the log names, or accept it with --allow-inexact, "
    "and launch again"
)
_WOULD_DIFFER = "rank %d cannot resume exactly. %s To train on all the same, add --allow-inexact"

_FOR_A_LATE_RANK = 60.0
_TELL_EVERY = 0.5
"""Seconds between two reports of a read's progress."""


class Answers:
    """Its methods raise ConnectionError when the rank's start is over."""

    def __init__(self, driver: Driver, messenger: Messenger) -> None:
        job, self._driver, self._messenger = driver.job, driver, messenger
        self.verdicts = Verdicts(driver.history, job.report, Drill.DUE if job.drills and 0 in job.ranks else Drill.NONE)
        self._owners, self._layout = sharing.Plan(0, ()), (range(0), 0)
        self._surveys: dict[int, sharing.Survey] = {}
        self._surveyed_at = -1, -1
        self._written: dict[int, calls.Written] = {}
        self._monitor, self._comparison = Monitor(driver, messenger.health), Comparison(driver, messenger.health)

    def wait(self, start: Start, done: Callable[[], object], seconds: float | None = None) -> bool:
        """Wait under the lock, in the thread of a rank of this start. Returns False after a timeout."""
        driver = self._driver
        came = driver.lock.wait_for(lambda: start is not driver.start or done(), seconds)
        if start is not driver.start:
            raise ConnectionAbortedError("its start is over")
        return bool(came)

    def answer(self, start: Start, rank: int, call: calls.Call[Any]) -> Reply:
        """Answer a rank, counted from 0 on this machine."""
        if isinstance(call, calls.Read):
            return self._read(start, rank, call)
        if isinstance(call, calls.Written) and (failure := self._compare_replicas(start, rank, call)):
            call = calls.NotWritten(failure)
        with self._driver.lock:
            self.wait(start, lambda: True)
            if (layout := (start.ranks, start.world_size)) != self._layout:
                self._owners, self._layout = sharing.Plan(self._owners.version + 1, ({},) * len(start.ranks)), layout
            if isinstance(call, calls.Reserve):
                return self._reserve(rank, call)
            if isinstance(call, calls.ReserveBase):
                return self._reserve_base(rank, call)
            if isinstance(call, calls.Open):
                return self._open(call)
            if isinstance(call, calls.Watch):
                return calls.Done(), self._monitor.watch(rank, call.pid)
            if isinstance(call, calls.GetExitPipe):
                return calls.Done(), self._exit_pipe(start, rank, call.pid)
            if isinstance(call, calls.Loaded | calls.Running | calls.Ask):
                self._driver.meter.reads.pop(start.ranks[rank], None)
            return self._reply(start, rank, call) or calls.Done(), ()

    def _reply(self, start: Start, rank: int, call: calls.Call[Any]) -> object:
        driver = self._driver
        match call:
            case calls.Ask():
                return self._ask(start, rank, call)
            case calls.Written(at_exit=True):
                start.exiting[rank] = call
            case calls.Written() | calls.NotWritten():
                self._copied(rank, call)
                self.wait(start, lambda: rank not in driver.state.rounds.held or start.released)
            case calls.SealBase(base):
                driver.memory.seal_base(rank, base)
            case calls.Fingerprint():
                return self._fingerprint(start, rank, call)
            case calls.GetOwners():
                return calls.Surveyed(self._owners_of(rank))
            case calls.Survey():
                return self._survey(start, rank, call)
            case calls.GetCommitted(waits):
                patience = PATIENCE * (waits and not driver.state.rounds.impatient)
                self.wait(start, lambda: driver.state.rounds.ledger.round is None, patience)
                return calls.Latest(driver.state.latest)
            case calls.GetLast():
                self._await_decision(start, rank)
                return calls.Latest(driver.state.latest)
            case calls.GetExpected(savepoint, of):
                return calls.Expected(driver.fingerprints.of(savepoint, of))
            case calls.Checked():
                self._checked(start, rank, call)
            case calls.Differs(reason):
                self._end_if_exact(start, _WOULD_DIFFER % (start.ranks[rank], printable(reason)))
                self.verdicts.can_differ = True
            case calls.Untracked(findings):
                self.verdicts.add_untracked(findings)
            case calls.Loaded():
                driver.dispatch(on.RankLoaded(rank))
                self.wait(start, lambda: not awaits_readers(driver.state, rank))
            case calls.Running(earlier_step):
                if earlier_step is not None:
                    self.verdicts.go_back(start, earlier_step)
                start.running.add(rank)
                if len(start.running) == len(start.ranks):
                    driver.history.running(driver.state.saved_step)
                    driver.phases.follow(driver.sample())
            case calls.Timeout(seconds):
                start.timeout = max(start.timeout, seconds)
            case calls.Failed(error):
                start.raised.setdefault(rank, error)
                driver.wakeup.set()
            case calls.Refuse(reason):
                start.refusal = reason
                self.wait(start, lambda: False)
            case calls.Finished():
                start.finished.add(rank)
        return None

    def _exit_pipe(self, start: Start, rank: int, pid: int) -> list[int]:
        """Return the writing end of a new pipe, if this launcher has started a wrapper of the process `pid`."""
        if self._driver.job.manifest is None or stat_fields(pid)[1:2] == [str(os.getpid())]:
            return []
        reader, writer = os.pipe()
        start.wrapped[rank] = ExitCode(reader)
        return [writer]

    # --- Savepoints

    def _ask(self, start: Start, rank: int, ask: calls.Ask) -> calls.Grant:
        driver = self._driver
        driver.dispatch(on.Asked(rank, ask.tick, ask.step, ask.wanted, ask.final))
        self.wait(start, lambda: rank in driver.grants)
        granted = driver.grants.pop(rank)
        owners = None if ask.plan == self._owners.version else self._owners_of(rank)
        return calls.Grant(granted.waited, granted.step, granted.slot, granted.number, owners)

    def _owners_of(self, rank: int) -> calls.Owners:
        return calls.Owners(self._owners.version, dict(self._owners.owners[rank]))

    def _survey(self, start: Start, rank: int, survey: calls.Survey) -> calls.Surveyed:
        """Find owners for new tensors, when the other ranks have told theirs."""
        began = time.monotonic()
        if (start.number, survey.tick) != self._surveyed_at:
            self._surveys, self._surveyed_at = {}, (start.number, survey.tick)
        surveys = self._surveys
        surveys[rank] = survey.tensors
        self._driver.lock.notify_all()

        def all_have_told() -> bool:
            whole = current.whole if (current := self._driver.state.rounds.ledger.round) else ()
            return all(
                each in surveys or each in whole or row[TICK] > survey.tick for each, row in enumerate(start.rows)
            )

        while survey.tensors and time.monotonic() < began + PATIENCE and not self.wait(start, all_have_told, 0.01):
            pass  # the page wakes nobody
        if survey.tensors:
            self._owners = sharing.planned(self._owners, surveys, final=self._driver.state.rounds.facts.final)
        return calls.Surveyed(self._owners_of(rank), time.monotonic() - began)

    def _reserve(self, rank: int, call: calls.Reserve) -> Reply:
        memory, ledger = self._driver.memory, self._driver.state.rounds.ledger
        is_whole = ledger.round and rank in ledger.round.whole and call.slot == ledger.round.savepoint.slot
        in_use = is_whole or call.slot in (ledger.pinned, ledger.committed and ledger.committed.slot)
        try:
            slot = memory.get(rank, call.slot) if in_use else memory.reserve(rank, call.slot, call.size)
        except OSError as error:
            return calls.Descriptor(str(error)), ()
        if slot is None:
            return calls.Descriptor("the slot is in use"), ()
        return calls.Descriptor(in_memory=slot.in_memory), [os.dup(slot.descriptor)]

    def _reserve_base(self, rank: int, call: calls.ReserveBase) -> Reply:
        try:
            new = self._driver.memory.reserve_base(rank, call.base)
        except OSError as error:
            return calls.Descriptor(str(error)), ()
        return calls.Descriptor(), [os.dup(new.descriptor)] if new else ()

    def _compare_replicas(self, start: Start, rank: int, written: calls.Written) -> str:
        """Have the replicas compared once all ranks here have written. Returns why the copy must not count.

        By default the last rank's copy counts only afterwards. So a savepoint with a drifted replica is never whole,
        and neither a commit nor the end of the job can put it in the place of the last good one.
        """
        driver = self._driver
        with driver.lock:
            self.wait(start, lambda: True)
            state, tick = driver.state, start.rows[rank][TICK]
            self._comparison.add(tick, rank, written)
            if not (groups := self._comparison.groups(tick)):
                return ""
        compare, facts = partial(self._comparison.compare, state, tick, written, groups), state.rounds.facts
        is_exact = driver.job.settings.exact()
        if not (is_exact or facts.final or len(state.machines) == 1):
            threading.Thread(target=compare, name="coxless-replicas", daemon=True).start()
            return ""
        if (outcome := compare()) is None or not is_exact:
            return ""
        if isinstance(outcome, Finding):
            with driver.lock:
                self._end_if_exact(start, f"{outcome.text}. If the script means that, add --allow-inexact")
        reason = f"the replicas of step {facts.step} cannot be compared: {outcome}"
        if facts.final or facts.last:  # no later savepoint would make up for it
            logger.warning("%s", printable(reason))
            return ""
        return reason

    def settle_exits(self, processes: Sequence[on.Process]) -> None:
        """Count the last weights of the ranks that have ended well, and drop those of the others.

        Call it with the lock, before the state machine sees these processes.
        """
        start = self._driver.start
        for rank in list(start.exiting):
            process = processes[rank]
            code = process.tracked_code if rank in start.wrapped else process.code
            if process.finished or code == 0:
                self._copied(rank, start.exiting.pop(rank))
            elif code is not None:
                del start.exiting[rank]
                reason = f"rank {start.ranks[rank]} has failed, so its last weights do not count"
                self._copied(rank, calls.NotWritten(reason))

    def _copied(self, rank: int, call: calls.Written | calls.NotWritten) -> None:
        driver = self._driver
        if isinstance(call, calls.Written):
            failure = self._objection(rank, call) or driver.open_written(rank)
            event = on.Copied(rank, failure, call.place, call.pause, call.size)
        else:
            event = on.Copied(rank, call.reason)
        driver.dispatch(event)

    def _objection(self, rank: int, written: calls.Written) -> str:
        """Once all ranks have written: why a tensor that some have left to its owner is not in the savepoint."""
        ledger = self._driver.state.rounds.ledger
        copies = self._written = {each: self._written[each] for each in (ledger.round.whole if ledger.round else ())}
        copies[rank] = written
        if len(copies) < ledger.ranks or any(each.place != written.place for each in copies.values()):
            return ""
        if not (names := sharing.differing({each: copy.shared for each, copy in copies.items()})):
            return ""
        if all(each.plan == self._owners.version for each in copies.values()):
            self._owners = sharing.unshared(self._owners, names)
        return f"{len(names)} tensors are no longer equal between the ranks, such as {names[0][:200]}"

    def _await_decision(self, start: Start, rank: int) -> None:
        """Of a round that the rank has written. It stays open for good if another rank tracks nothing."""

        def is_decided() -> bool:
            current = self._driver.state.rounds.ledger.round
            return current is None or rank not in current.whole or start.released

        self.wait(start, is_decided, None if len(start.attached) == len(start.ranks) else _FOR_A_LATE_RANK)

    # --- Resumes

    def _open(self, call: calls.Open) -> Reply:
        driver, latest = self._driver, self._driver.state.latest
        image = latest and driver.held(latest).slot(call.rank)
        extents = image.extents if image else ()
        files = list(dict.fromkeys(each.file for each in extents))
        pieces = tuple((files.index(file), offset, length) for file, offset, length in extents)
        files += [image.base_file] if image and image.base_file else []
        return calls.Extents(pieces), [os.dup(each.descriptor) for each in files]

    def _read(self, start: Start, rank: int, call: calls.Read) -> Reply:
        driver, plan = self._driver, self._driver.state.ring.start
        if plan is None or plan.saved is None or len(plan.machines) == 1:
            return calls.Descriptor(f"no other machine has a slot of rank {call.rank}"), ()
        moved = self._messenger.wire.progress()

        def check() -> None:
            if driver.state.training.halt is not None or driver.start is not start:
                raise ConnectionError("the start is over")
            if driver.clock() - driver.state.group.read_at >= _TELL_EVERY and moved():
                driver.dispatch(on.BytesRead())

        keeper = next(plan.machines[each.keepers[0]] for each in plan.parts if call.rank in range(*each.part))
        descriptor = messages.memory_file("coxless-read")
        try:
            os.ftruncate(descriptor, call.length)
            buffer = memoryview(mmap.mmap(descriptor, call.length))
            with driver.meter.read(start.ranks[rank]):
                fill(self._messenger.wire, keeper, check, plan.saved.number, call.rank, call.offset, buffer, count)
            check()
        except OSError as error:
            os.close(descriptor)
            return calls.Descriptor(str(error)), ()
        return calls.Descriptor(), [descriptor]

    def _fingerprint(self, start: Start, rank: int, call: calls.Fingerprint) -> calls.Noted:
        driver, fingerprints, number = self._driver, self._driver.fingerprints, call.savepoint
        fingerprints.add(number, start.ranks[rank], call.entries, complete=call.complete)
        orders = [driver.state.checkpoints.bare, *(each.order for each in driver.state.checkpoints.writes)]
        fingerprints.prune([each.saved.number for each in (*driver.state.copies, *orders) if each])
        if call.complete and fingerprints.are_complete(number, start.ranks):
            driver.dispatch(on.Fingerprinted(number))
        if not (call.complete and self.verdicts.drill is Drill.DUE and start.ranks[rank] == 0):
            return calls.Noted()
        self._await_decision(start, rank)
        if driver.state.latest is None or driver.state.latest.number != number:
            return calls.Noted()
        self.wait(start, lambda: fingerprints.are_complete(number, start.ranks), PATIENCE)
        self.verdicts.begin_drill()
        start.drilled = True
        return calls.Noted(drill=True)

    def _checked(self, start: Start, rank: int, call: calls.Checked) -> None:
        self.verdicts.add(start, rank, call)
        if call.result is Result.DIFFERS:
            self._end_if_exact(start, _NOT_EXACT % self.verdicts.step_of(start))

    def _end_if_exact(self, start: Start, reason: str) -> None:
        """End the job, unless it has --allow-inexact. The rank waits, so no later savepoint replaces the right one."""
        if self._driver.job.settings.exact():
            self._driver.dispatch(on.Fatal(reason))
            self.wait(start, lambda: False)
