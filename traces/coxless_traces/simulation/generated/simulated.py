"""Runs a script on the real `DataParallel` in the simulation, and judges the run."""

import contextlib
import math
import random
import re
import signal
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from coxless._internal.trees import digests
from coxless.errors import (
    CoxlessError,
    CrewEndedError,
    IncompleteSumError,
    LoopRuleError,
    StateLostError,
    UnfinishedJobError,
)
from coxless.runtime.config import REJOIN_TIMEOUT, RESCUE
from coxless.training import DataParallel, whole_weights
from coxless.training.group import pending_work
from coxless.training.state import object_snapshots
from coxless_traces.simulation import rank
from coxless_traces.simulation.coverage import noting
from coxless_traces.simulation.faults import GRAY, Fault
from coxless_traces.simulation.generated.history import OUTSIDE, History, Place, Saved, Site, flat
from coxless_traces.simulation.generated.injector import MOMENTS, Injector
from coxless_traces.simulation.generated.program import ERROR, NEVER, Cluster
from coxless_traces.simulation.generated.recording import RecordingJob
from coxless_traces.simulation.generated.reference import run_reference
from coxless_traces.simulation.generated.warned import warnings_of_mistakes
from coxless_traces.simulation.generated.watched import Train
from coxless_traces.simulation.machine.generators import OwnGenerators
from coxless_traces.simulation.machine.real_thread import on_a_real_thread
from coxless_traces.simulation.machine.scheduler import Process, Scheduler
from coxless_traces.simulation.network.links import Network
from coxless_traces.simulation.run import Outcome, as_a_large_state, installed
from coxless_traces.simulation.world import Pace, ShardSupervisor, World
from coxless_traces.simulation.world import Place as Seat

PACE = Pace(step=0.5, heartbeat_interval=1.0, heartbeat_timeout=5.0, join_timeout=20.0)
REJOINS = 20
"""How long (s) the ranks wait for one that their launcher restarts."""
_STANDS_STILL = 300.0
"""A job that does nothing for so many seconds has hung. The longest fault takes 90, and a collective 68."""
_DEATHS = ("kill", "die", "lose machine", "terminate", "interrupt", "leave", "kill supervisor")
_GOES_ON_WITHIN = 16.0
"""The longest pause (s) that deaths may cause in a loop without sums. Each can take the heartbeat timeout."""
_WHY_LEFT_OUT = (
    "it would void the guarantees now (no other rank or checkpoint is sure to have the state), or its rank is not "
    "running, or the job is ending"
)


class InjectedError(ArithmeticError):
    """The exception of the fault "error"."""


class InvalidFaultError(ValueError):
    """A call of `job.fault` has an invalid argument."""


@dataclass
class Verdict:
    """What a run has shown."""

    wrong: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    """How much was done and compared."""
    faults: Counter[str] = field(default_factory=Counter)
    moments: Counter[str] = field(default_factory=Counter)


class Run:
    """One run of a script, and what its processes share."""

    def __init__(self, train: Train, cluster: Cluster, folder: Path) -> None:
        self.train, self.cluster, self.history, self.verdict = train, cluster, History(), Verdict()
        self.scheduler = Scheduler(cluster.seed)
        self.world = World(Network(self.scheduler), self._main, cluster.setup, pace=PACE, ends=math.inf, folder=folder)
        self.world.rejoin_timeout, self.world.disk.on_written = REJOINS, self._read_back
        generators, ranks = OwnGenerators(), self.world.network.ranks
        self.scheduler.on_switch = lambda process: generators.switch(process) if process in ranks else None
        self.injector = Injector(self.world, self._tell)
        self.fired: set[int] = set()
        """The lines whose `job.fault` has had its turn."""
        self.firsts: defaultdict[int, list[bool]] = defaultdict(list)
        """By iteration, what `trainer.first` was after its update on each rank."""
        self.sums_wait: set[str] = set()
        """Where the script has made a sum that waits for a dead rank: "in a loop", "between loops"."""
        self.leading: dict[Process, Place] = {}
        """In a script with `step.first`: the latest step of each process that had that role and has not finished."""
        self.held: dict[Process | None, int] = {}
        """The position of the state that each process has had last."""
        self.files: Counter[int] = Counter()
        """By position, how many files were written to a checkpoint folder or a rescue folder."""
        self.warnings: list[str] = []
        self.culprit: str | None = None
        """What a refusal has to name. None: the script is sound, and must not be refused."""
        self.last_update = 0.0
        self.has_checkpoints = False
        self.mistake: tuple[str, str] | None = None
        """The class of the error that the script has announced, and words of its text."""
        self.invalid_fault: InvalidFaultError | None = None
        self._errors: list[Exception] = []
        """The documented errors that have ended the job."""
        self._gone: set[int] = set()
        """The ranks that do not come back."""
        self._finished: set[int] = set()

    def _tell(self, what: str, fault: Fault) -> None:
        line = f"{self.scheduler.now:9.3f} fault {what}: {str(fault).partition(' s  ')[2]}"
        self.verdict.log.append(line if what == "done" else f"{line}: {_WHY_LEFT_OUT}")
        self.verdict.counts["faults left out"] += what != "done"

    def _read_back(self, file: Path) -> None:
        if file.exists():  # an older one may be deleted at once
            self.history.saved.append(Saved.of(torch.load(file)))
            self.files[self.history.saved[-1].position] += 1

    def _main(self, world: World, seat: Seat) -> None:
        if not self.cluster.launcher:
            for name in (REJOIN_TIMEOUT, RESCUE):
                self.scheduler.running().environment.pop(name, None)
        process = self.scheduler.running()
        process.at_end.append(lambda: self._gone.add(seat.rank) if seat.restart >= NEVER else None)
        if self.cluster.handler:
            process.handlers[signal.SIGTERM] = lambda *_: sys.exit(128 + signal.SIGTERM)
        random.seed(0)
        try:
            rank.main(self._loop, world, seat)
        except SystemExit as end:
            if isinstance(end.__cause__, UnfinishedJobError):  # from `crew.leave()`
                self._expects(end.__cause__, seat)
            raise
        except Exception as error:
            if not self._expects(error, seat):
                raise
            raise SystemExit(1) from None

    def _expects(self, error: Exception, seat: Seat) -> bool:
        """Return whether the manual allows a rank to end with this error, and note one that ends the job."""
        if isinstance(error, InjectedError) or "gone on without this rank" in str(error):
            return True
        if re.search("of this replica has left.*: (InjectedError|KeyboardInterrupt)", str(error)):
            return True
        if isinstance(error, CrewEndedError) and not self.mistake and "lacks its ranks" in str(error):
            return any(each.lasts > PACE.join_timeout for each in self.injector.done)
        if isinstance(error, LoopRuleError) and not self.mistake and self.culprit is None:
            return False
        ends_the_job = CoxlessError if self._errors else IncompleteSumError | UnfinishedJobError | LoopRuleError
        if isinstance(error, StateLostError) and self._finished:  # a late rank cannot tell which loop was the last
            ends_the_job = StateLostError
        if not self.mistake and not isinstance(error, ends_the_job):
            return False
        self._errors.append(error.with_traceback(None))
        seat.restart, self.world.observer.ending = NEVER, True
        self.world.disk.all_died()
        return True

    def _loop(self, world: World, seat: Seat, crew: Any) -> bool:
        self.verdict.counts["processes"] += 1
        script = partial(SimulatedJob(self, seat, crew).run, self.train, crew)
        if self.cluster.sharded:  # FSDP waits for its collectives inside of torch
            on_a_real_thread(self.scheduler, script)
        else:
            script()
        self._finished.add(seat.rank)
        self.leading.pop(self.scheduler.running(), None)
        return True

    def _has_ended(self) -> bool:
        """Whether each rank has finished or failed, or is in a unit that has lost a rank for good."""
        world = self.world
        if self.injector.stopped is not None:
            return all(each.code is not None for each in world.supervisors.values())
        if self._errors and all(seat.process and seat.process.code is not None for seat in world.places):
            return True
        codes = {seat.rank: seat.process and seat.process.code for seat in world.places}
        return all(
            any(seat.rank in self._gone for seat in unit) or all(codes[seat.rank] == 0 for seat in unit)
            for unit in world.units
        )

    def watch(self) -> list[str]:
        """Run the world to its end, or until something is wrong. Raises InvalidFaultError."""
        world, scheduler = self.world, self.scheduler
        for host in range(len(world.hosts)):
            world.start(host)
        while not self._has_ended():
            scheduler.run(scheduler.now + 0.5)
            if self.invalid_fault:
                raise self.invalid_fault
            if wrong := self.history.wrong + world.observer.wrong + world.errors():
                return wrong
            if scheduler.now > self.last_update + _STANDS_STILL:
                return [f"the job has not ended, and has made no update since {self.last_update:.1f} s"]
        return []

    def judge(self) -> Iterator[str]:
        """Yield what is wrong with a run that has ended."""
        if self.mistake:
            yield from self._judge_mistake(*self.mistake)
            return
        history, done, error = self.history, self.injector.done, next(iter(self._errors), None)
        reference = partial(run_reference, self.train, self.cluster.ranks, history, shards=self.cluster.shards)
        yield from history.differences(reference, is_complete=error is None and self.injector.stopped is None)
        if self.culprit is None:
            yield from (f"the library has warned, although the script is sound: {each}" for each in self.warnings)
        end = 1 + max((each.position for each in history.updates), default=-1)
        if isinstance(error, IncompleteSumError):  # a rank that was away may have trained on alone since
            end = int(re.findall(r"position (\d+)", str(error))[0])
        is_saved = any(each.position == end for each in history.saved)
        may_be_unsaved = is_saved or any(each.kind.endswith(" disk") for each in done)
        if self.injector.stopped is not None:
            yield from self._judge_stop(self.injector.stopped)
        elif error is None and not self._finished:
            yield "no rank has come to the end of the script"
        elif error is None and self.has_checkpoints and not may_be_unsaved:
            yield f"the job has ended without a checkpoint of position {end}"
        elif error is not None and not self._has_a_cause(error):
            yield f"the job ends although each rank came back in time, or none had to wait: {error!r}"
        elif isinstance(error, IncompleteSumError | LoopRuleError) and end and not may_be_unsaved:
            yield f"the job ends with an error, and has not saved its state of position {end}: {error!r}"
        if isinstance(error, LoopRuleError):
            yield from self._judge_refusal()

    def _judge_stop(self, replicas: list[list[Process | None]]) -> Iterator[str]:
        """No process that holds the only copy of the state ends by our doing before that copy is on disk."""
        held = max((min(self.held.get(each, 0) for each in replica) for replica in replicas), default=0)
        saved = max((position for position, count in self.files.items() if count >= self.cluster.shards), default=0)
        if saved < held and not any(each.kind == "full disk" for each in self.injector.done):
            yield f"the job was stopped with the state of position {held}, and has saved only that of {saved}"

    def _has_a_cause(self, error: Exception) -> bool:
        """Whether the script or its faults explain the error that has ended the job."""
        done, cluster = self.injector.done, self.cluster
        is_away = any(each.lasts > REJOINS / 4 or each.kind in GRAY for each in done)
        if isinstance(error, IncompleteSumError):
            return bool(self.sums_wait) and (is_away or bool(done and not cluster.launcher))
        if isinstance(error, UnfinishedJobError) and self._has_lost_a_first():
            return True
        return isinstance(error, LoopRuleError) or is_away or bool(done and (cluster.hosts or not cluster.launcher))

    def _has_lost_a_first(self) -> bool:
        """Whether the rank with `step.first` has died in a step without an update, as one with a `break` is."""
        return any(each.code is not None and at not in self.history.updates for each, at in self.leading.items())

    def _judge_refusal(self) -> Iterator[str]:
        """Without a fault, each rank has to get the refusal."""
        refusals = [each for each in self._errors if isinstance(each, LoopRuleError)]
        self.verdict.counts["refusals"] = 1
        culprit = self.culprit or ""
        yield from (f"a refusal does not name {culprit!r}: {each}" for each in refusals if culprit not in str(each))
        if not self.injector.done and len(refusals) < self.cluster.ranks:
            yield f"only {len(refusals)} of the ranks have got the refusal: the errors are {self._errors}"

    def export_whole_weights(self) -> None:
        """Have the weights that a user would export from the newest sharded checkpoint compared too."""
        if self.cluster.sharded and not self.mistake and (disk := self.world.disk).newest:
            self.history.saved.append(Saved(disk.newest, {"model": flat(whole_weights(disk.folder), "model")}))

    def _judge_mistake(self, name: str, words: str) -> Iterator[str]:
        if not any(type(each).__name__ == name and words in str(each) for each in self._errors):
            yield f"no rank has got a {name} that says {words!r}: the errors are {self._errors}"
        elif name == "DivergedError" and len({repr(each) for each in self.history.saved[-len(self._errors) :]}) < 2:
            yield "the ranks have diverged, and have not saved their different states"


class SimulatedJob(RecordingJob):
    """The `job` of one simulated process."""

    def __init__(self, run: Run, seat: Seat, crew: Any) -> None:
        super().__init__(crew, seat.rank, run.cluster.shards, run.history)
        self._run, self._seat, self._process = run, seat, run.scheduler.running()
        self.folder, self.nccl = run.world.disk.folder, run.world.gloo.like_nccl
        self._applied: tuple[Place, float] | None = None

    def make_trainer(self, crew: Any, *arguments: Any, **options: Any) -> DataParallel:
        world, observe = self._run.world, options.pop("observer")

        def observer(event: str, iteration: Any, details: Any) -> None:
            if event == "opened":
                self._run.injector.in_body.discard(self._process)
            self._run.verdict.counts["transfers"] += event == "received" and iteration.number > 1
            self._run.verdict.counts["failed attempts"] += event == "failed"
            observe(event, iteration, details)

        if "checkpoint" in options:
            self._run.has_checkpoints, world.disk.every = True, options.get("every", 100)
        timeout = timedelta(seconds=world.collective_timeout)
        self._trainer = DataParallel(crew, *arguments, timeout=timeout, observer=observer, **options)
        return self._trainer

    def fault(self, kind: str, **details: Any) -> None:
        """Inject a fault, the first time that this line is reached. The header in source.py explains the arguments."""
        self._fault(kind, **details)

    def _fault(
        self,
        kind: str,
        *,
        rank: int,
        position: int | None = None,
        at: str = "line",
        after: int = 0,
        lasts: float | None = 0.1,
    ) -> None:
        run, caller = self._run, sys._getframe(2)
        if reason := _why_invalid(run.cluster, kind, rank, at, lasts):
            # Not raised here, where `with step:` would take it for a failed attempt.
            run.invalid_fault = InvalidFaultError(f"job.fault in line {caller.f_lineno}: {reason}")
            return
        is_here = position in (None, self._trainer.position) and (at != "line" or rank == self.rank)
        if not is_here or caller.f_lineno in run.fired:
            return
        run.fired.add(caller.f_lineno)
        kind = "die" if kind == "kill" and not run.cluster.launcher else kind
        fault = Fault(0.0, kind, rank, NEVER if lasts is None else lasts)
        if at != "line":
            run.injector.arm(fault, at, after)
        elif kind != ERROR:
            run.scheduler.call_at(run.scheduler.now, partial(run.injector.strike, fault, at))
            run.scheduler.sleep(1e-3)
        elif (is_caught := self._retries_errors()) or run.injector.strike(fault._replace(kind="leave"), at):
            run.verdict.faults[ERROR] += 1
            run.injector.moments[at] += bool(is_caught)  # `strike` has counted the other
            raise InjectedError("an injected error")

    def _retries_errors(self) -> bool:
        return self.is_in_loop() and self._step._work.unwinds and not self._run.cluster.sharded

    def mistake(self, error: str, *, saying: str) -> None:
        self._run.mistake = error, saying

    def breaks_a_rule(self, *, culprit: str) -> None:
        self._run.culprit = culprit

    def raised(self, error: BaseException) -> None:
        is_own = isinstance(error, Exception) and not isinstance(error, InjectedError | CoxlessError)
        if is_own and not self._run.mistake and not self._run.cluster.sharded:  # a sharded model hides no error
            self._history.wrong.append(f"the loop body of {self._who} has raised {error!r}")

    def computes(self, share: float) -> None:
        if self._seat.hangs:
            self._run.world.computes(self._seat)
        self._run.scheduler.sleep(share * PACE.step * self._run.scheduler.random.uniform(0.5, 1.5))

    def began(self, place: Place, step: Any) -> None:
        super().began(place, step)
        run, roster = self._run, self._attempt.roster
        if "first" in run.train.__code__.co_names and step._work.first == self.rank // self._shards:
            run.leading[self._process] = place
        run.injector.in_body.add(self._process)
        run.held[self._process] = step.position
        run.world.disk.reached(self._crew.iteration.number, step.position)
        if self.rank in roster and (step.index, step.size) != (roster.index(self.rank), len(roster)):
            run.history.wrong.append(f"{self._who} is number {step.index} of {step.size} among the ranks {roster}")

    def committed(self, *, first: bool) -> None:
        run, now, place = self._run, self._run.scheduler.now, self._attempt.place
        super().committed(first=first)
        run.injector.updated()
        run.held[self._process] = self._trainer.position
        voters = len(self._step.iteration.participants) * run.cluster.shards
        (firsts := run.firsts[self._step.iteration.number]).append(first)
        if sum(firsts) > 1 or (len(firsts) == voters and not any(firsts)):
            run.history.wrong.append(f"trainer.first is true on {sum(firsts)} ranks after position {place.position}")
        since = self._applied[1] if self._applied and self._applied[0].call == place.call else now
        others = [each for each in run.injector.done if each.kind not in _DEATHS and each.at + each.lasts > since - 30]
        if now - since > _GOES_ON_WITHIN and not others and "in a loop" not in run.sums_wait:
            run.history.wrong.append(f"{self._who} waits for {now - since:.0f} s at position {place.position}")
        self._applied, run.last_update = (place, now), now

    def waits_for_all(self) -> None:
        in_loop = self.is_in_loop()
        if not (in_loop and self._step._work.unwinds):
            self._run.sums_wait.add("in a loop" if in_loop else "between loops")

    @contextlib.contextmanager
    def calling(self, what: str) -> Iterator[None]:
        """Inside `with step:` a failed collective exits the block, so the crew cannot advance during the call."""
        unwinds, before = self.is_in_loop() and self._step._work.unwinds, self._crew.iteration
        try:
            yield
        finally:
            if unwinds and self._crew.iteration.number != before.number:
                self._history.wrong.append(f"{self._who} has waited in {what}, inside of `with step:`")

    def saw(self, site: Site, value: Callable[[], Any], *, in_attempt: bool, if_committed: bool = False) -> None:
        super().saw(site, value, in_attempt=in_attempt, if_committed=if_committed)
        self._run.world.disk.in_loop &= site.place.position != OUTSIDE


def _why_invalid(cluster: Cluster, kind: str, rank: int, at: str, lasts: float | None) -> str:
    """Return what is wrong with these arguments of `job.fault`, or ""."""
    if kind not in (kinds := cluster.kinds):
        return f"the kind {kind!r} is not one of {', '.join(kinds)}. `coxless simulate --list-faults` explains them"
    if rank not in range(cluster.ranks):
        return f"there is no rank {rank!r}: this job has the ranks 0 to {cluster.ranks - 1}"
    if at not in MOMENTS:
        return f"at={at!r} is not one of {', '.join(MOMENTS)}"
    if kind == ERROR and at != "line":
        return f"an error is raised at its line: leave out at={at!r}"
    if lasts is not None and not 0 <= lasts < math.inf:
        return f"lasts={lasts!r} is neither a number of seconds nor None"
    return ""


@contextlib.contextmanager
def _gathers_may_block(scheduler: Scheduler, train: Train) -> Iterator[None]:
    """The backward pass of `step.all_gather` waits for a collective inside of torch."""
    backward = torch.Tensor.backward

    def elsewhere(loss: torch.Tensor) -> None:
        on_a_real_thread(scheduler, partial(backward, loss))

    gathers = "all_gather" in train.__code__.co_names
    with patch.object(torch.Tensor, "backward", elsewhere) if gathers else contextlib.nullcontext():
        yield


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    """Limit torch to one thread. On such tiny tensors, more threads only wait for each other."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


@_one_thread()
def check(train: Train, cluster: Cluster) -> Verdict:
    """Run a script's function on simulated ranks, and compare all that they see with plain torch."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coxless-hypothesis-")))
        stack.enter_context(patch.object(tempfile, "tempdir", str(folder)))  # for the rescue folders
        stack.enter_context(
            patch.object(pending_work, "LONGEST_NAP", 0.05)
        )  # or a long wait for NCCL takes real seconds
        run = Run(train, cluster, folder)
        run.warnings = stack.enter_context(warnings_of_mistakes())
        if cluster.large:
            stack.enter_context(as_a_large_state(Outcome(cluster.seed)))
            stack.enter_context(patch.object(object_snapshots, "SMALL", 0))
            stack.enter_context(patch.object(digests, "SMALL", 128))
        if cluster.sharded:
            from coxless_traces.simulation.network.default_group import default_groups  # slow to import

            run.world.supervisor = ShardSupervisor
            run.world.standins.append(stack.enter_context(default_groups(run.world.gloo)))
        verdict, recorder = run.verdict, noting(run.scheduler, lambda *_: None, writes=False)
        with _gathers_may_block(run.scheduler, train), installed(run.world, recorder, verdict.log, named=True):
            verdict.wrong = run.watch()
        run.export_whole_weights()
    verdict.wrong = verdict.wrong or list(run.judge())
    verdict.counts.update(updates=len(run.firsts), restarts=max(0, verdict.counts["processes"] - cluster.ranks))
    if not run.mistake:  # else only its error is checked
        verdict.counts.update(values=len(run.history.observations), states=len(run.history.saved))
    verdict.faults.update(each.kind for each in run.injector.done if each.kind != "leave")
    verdict.moments = run.injector.moments
    return verdict


def main(train: Train, **cluster: Any) -> None:
    """Check a saved script, and print the log and the verdict. Exit with 1 if it fails, and 2 for an invalid fault."""
    try:
        verdict = check(train, Cluster(**cluster))
    except InvalidFaultError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
    passed = "all values are those of plain torch" + ("" if verdict.moments.total() else ", but no fault has struck")
    passed += ", until the loop was refused" * verdict.counts["refusals"]
    print(*verdict.log, "", *verdict.wrong[:1] or [passed], sep="\n")
    sys.exit(int(bool(verdict.wrong)))
