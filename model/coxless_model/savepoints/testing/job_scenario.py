"""`JobScenario`: a scripted model run of a job with savepoints (save, lose a machine, replace it, stop, recover)."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from coxless_model.checker.results import Trace
from coxless_model.runs import names
from coxless_model.runs.configuration import MOST, MOST_MACHINES
from coxless_model.savepoints.mirrors import planning
from coxless_model.savepoints.mirrors.state import (
    ABSENT,
    AWAY,
    FINISH,
    KILL,
    LOAD,
    PULL,
    SET_UP,
    START,
    TRAINING,
    WRITE,
    Budgets,
    Job,
)
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.mirrors.waits import GUARD_OF
from coxless_model.savepoints.testing.job_election import elect
from coxless_model.savepoints.testing.job_snapshot import JobSnapshot, job_invariant, job_snapshot
from coxless_model.testing.counterexamples import Folder, counterexample, folder_named
from coxless_model.testing.run import Option, Run, violation
from coxless_model.testing.scenario import checked_number, save_scenario

_CREW = ("learn", "halt", "vote_no", "admit", "drop", "abort", "plan", "read_plan", "vote_ready", "decide")
_COPIES = ("refused", "begin_pull", "end_pull", "vote_yes", "fetch")
_NO_SUCH_WAIT = {
    PULL: "no mirror of it is moving: that takes two machines, and begin_savepoint()",
    WRITE: "no write of it is moving: begin_checkpoint() first",
    SET_UP: "its rank is in no set-up: that lasts from a start until the next savepoint",
    KILL: "it has yet to react to a fault: recover() first",
}


class JobScenario:
    """A model run of a job with savepoints (in-memory checkpoints), scripted by chained method calls.

    All machines are training at the start. Each machine has one rank. The job has a checkpoint folder. Each call
    changes the scenario and returns it, and the guarantees are checked after every step. A call that the job cannot
    carry out raises ValueError, and leaves the scenario as it was.

    Machine 0 hosts the store at first. After machines are lost or disconnected, the method `recover` simulates how the
    others elect the store's host. No fault happens during such an election, and a saved trace omits it. A replay on
    the real code (`Library.replay`) checks the elections too, but runs the job itself on one store from start to end,
    even across `resubmit`.

    Args:
        machines: The size of the job, from 1 to 8.
        min_machines: With fewer machines the job waits for replacements. It is the MIN of `--nnodes MIN:MAX`.
        output: The folder for the trace of a counterexample.
    """

    def __init__(self, machines: int, *, min_machines: int = 1, output: Folder = ".") -> None:
        faults = Budgets(crashes=MOST, restarts=MOST, suspicions=MOST, hangs=MOST, leaves=MOST, stalls=MOST)
        self._system = Mirrors(checked_number("machines", machines, 1, MOST_MACHINES), MOST, faults)
        self._output, self._run = folder_named(output), Run(self._system)
        self._spares: frozenset[int] = frozenset()
        self._least = checked_number("min_machines", min_machines, 1, machines)
        least = f", min_machines={min_machines}" if min_machines > 1 else ""
        self._calls: tuple[str, ...] = (f"JobScenario(machines={machines}{least})",)
        self._crew = tuple(range(machines))  # as of the last recovery, with the store's machine first
        self._elections: tuple[Run, ...] = ()
        self._ended: tuple[Trace, ...] = ()  # the run up to the end of each earlier submission
        self._take_all(_CREW)

    def __repr__(self) -> str:
        return ".".join(self._calls)

    @property
    def state(self) -> JobSnapshot:
        """The state that the job is in now."""
        return job_snapshot(self._run.state)

    @property
    def states(self) -> tuple[JobSnapshot, ...]:
        """The job's initial state, and its state after each step so far."""
        return tuple(job_snapshot(trace.states[steps]) for trace, steps in self._moments())

    @property
    def store(self) -> int:
        """The number of the machine that hosts the job's store. After a fault it changes only once the job recovers."""
        return self._crew[0]

    def savepoint(self) -> Self:
        """Take a savepoint on all ranks, copy it to other machines, and commit it.

        If `begin_savepoint` has left a savepoint unfinished, this completes that one instead.
        """
        with self._call("savepoint()"):
            self._require_health()
            if not any(own.round for own in self._job.machines):
                self._write()
            wanted = max(own.round for own in self._job.machines)
            self._take_all((*_CREW, *_COPIES))
            if self.state.savepoint != wanted:
                raise ValueError("the begun one has failed: recover() first")
        return self

    def begin_savepoint(self) -> Self:
        """Write a savepoint on all ranks and start mirroring it, so that the next fault hits in mid-copy."""
        with self._call("begin_savepoint()"):
            self._require_health()
            self._write()
        return self

    def checkpoint(self) -> Self:
        """Write the last savepoint to the checkpoint folder, or complete a checkpoint that has begun."""
        with self._call("checkpoint()"):
            if any(own.stalled == WRITE for own in self._job.machines):
                raise ValueError("a write stands still: recover() first")
            before = self._job.checkpoint
            self._take_all(("upload",))
            if self._job.checkpoint == before:  # none was begun, or a machine was lost with its part
                self._archive()
                self._take_all(("upload",))
        return self

    def begin_checkpoint(self) -> Self:
        """Start writing the last savepoint to disk as a checkpoint, so that the next fault hits in mid-write.

        The write completes when you call `checkpoint()`, or when the recovery from a fault has to wait for it.
        """
        with self._call("begin_checkpoint()"):
            self._archive()
        return self

    def lose(self, machine: int) -> Self:
        """Lose a machine and the savepoints in its memory. The others notice at the next `recover()` call."""
        with self._call(f"lose({machine!r})"):
            self._take("crash", self._machine(machine), "the job has had too many losses")
            self._spares -= {machine}
        return self

    def lose_store(self) -> Self:
        """Lose the machine that hosts the store. The others elect a new host at the next `recover()` call."""
        with self._call("lose_store()"):
            self._take("crash", self.store, "the job has had too many losses")
            self._spares -= {self.store}
        return self

    def cut(self, *machines: int) -> Self:
        """Disconnect these machines from the others and from the checkpoint folder. They keep their memory.

        At the next `recover()` call, the other machines treat them as lost and continue without them.
        """
        with self._call(f"cut({', '.join(map(repr, machines))})"):
            for who in machines:
                self._take("suspect", self._machine(who), "one of its waits stands still: recover() first")
            if not machines or not self._job.present:
                raise ValueError("name the machines on one side of the cut, and leave one on the other")
        return self

    def heal(self) -> Self:
        """End the network partition. The disconnected machines rejoin the job at the next `recover()` call."""
        with self._call("heal()"):
            if not (away := self._cut_off()):
                raise ValueError("no link is cut: cut() some machines first")
            self._spares |= away
            for who in sorted(away):
                while self._job.machines[who].writes:
                    self._take("upload", who, "its write stands still")
        return self

    def resubmit(self, machines: int | None = None) -> Self:
        """Restart the job from its checkpoint on new machines, after it stopped, failed or lost all machines.

        Args:
            machines: The number of new machines. By default, and at most, as many as at first.
        """
        with self._call(f"resubmit({'' if machines is None else repr(machines)})", after_the_end=True):
            most, state = self._system.ranks, self.state
            size = checked_number("machines", most if machines is None else machines, self._least, most)
            if state.outcome == FINISH or (self._job.present and not state.outcome):
                raise ValueError(
                    "the job has finished" if state.outcome else "the job runs: stop() and recover() first"
                )
            if not state.checkpoint or state.rescued > state.checkpoint:
                raise ValueError("the checkpoint folder does not have the job's state: begin a new JobScenario")
            if state.outcome:
                # The model has no step after the last decision. So in its place all machines go, and new ones come.
                self._ended = (*self._ended, self._run.trace)
                del self._run.states[-1], self._run.actions[-1]
            for who in (each for each, own in enumerate(self._job.machines) if own.at != ABSENT):
                self._take("crash", who, "the job has had too many losses")
            self._spares = frozenset(range(size))
            self._crew = tuple(range(size))
            self._recover(_COPIES)
        return self

    def replace(self, machine: int) -> Self:
        """Add a spare to replace `machine`. It joins at the next `recover()` call, once the old machine is gone."""
        with self._call(f"replace({machine!r})"):
            own = self._job.machines[self._machine(machine)]
            if machine in self._spares:
                raise ValueError(f"a machine waits for place {machine} already: recover() lets it join")
            if own.at == AWAY:
                raise ValueError(
                    f"machine {machine} is cut off: heal() brings it back, and lose({machine}) frees its place"
                )
            if own.at != ABSENT and not own.leaving and own.stalled != KILL:
                raise ValueError(f"machine {machine} takes part: lose({machine}) or stop({machine}) first")
            self._spares |= {machine}
        return self

    def stop(self, *machines: int) -> Self:
        """Send SIGTERM to these machines, or to all if none is named.

        At the next `recover()` call they leave the job to the remaining machines, or end it if none remain.
        """
        with self._call(f"stop({', '.join(map(repr, machines))})"):
            running = [each for each in self._job.present if not self._job.machines[each].leaving]
            if not machines and not running:
                raise ValueError("all machines have got SIGTERM or are gone: recover() first")
            for who in machines or running:
                self._take("leave", self._machine(who), "it has got SIGTERM already")
        return self

    def fail_rank(self, machine: int) -> Self:
        """Crash the rank on this machine. All ranks restart at the next `recover()` call."""
        with self._call(f"fail_rank({machine!r})"):
            self._take("fail_rank", self._machine(machine), "its rank does not run: recover() first")
        return self

    def stall(self, machine: int, wait: str = PULL) -> Self:
        """Make one of the machine's operations hang, until it times out at the next `recover()` call.

        Args:
            machine: The machine that waits.
            wait: Which operation hangs. "mirror" is the copy of a savepoint between machines (call `begin_savepoint`
                first). "checkpoint" is the write to disk (call `begin_checkpoint` first). "set-up" is the rank's
                start-up, which lasts until its first savepoint. With "kill", the rank fails and survives SIGKILL.
        """
        with self._call(f"stall({machine!r}, {wait!r})"):
            kind = names.named(str(wait), GUARD_OF, "wait")
            self._take("stall", self._machine(machine), _NO_SUCH_WAIT[kind], kind)
        return self

    def recover(self, *, copies: bool = True) -> Self:
        """Let the job handle all faults so far, until it trains, waits for machines, or ends. Timeouts may expire.

        Args:
            copies: If False, no transfer of a savepoint between machines completes, as over a slow network, and the
                recovery stops where it needs one.
        """
        if not isinstance(copies, bool):
            raise TypeError(f"copies is True or False, not {copies!r:.60}")
        with self._call("recover()" if copies else "recover(copies=False)"):
            self._recover(_COPIES if copies else ())
        return self

    def finish(self) -> Self:
        """End the training normally, and write its last savepoint, committed or not, to disk as a checkpoint.

        If a fault has rolled the job back, the job first trains again up to the latest savepoint that it had reached.
        """
        with self._call("finish()"):
            self._require_health()
            actions = self._run.actions
            last = max([1, *(own.round for each in self._run.states for own in each.shared.machines)])
            self._system = self._system._replace(ticks=last)
            self._run = Run(self._system)
            for action in actions:
                self._run.take(next(each for each in self._run.options() if each.action == action))
            self._take_all(("finish", *_CREW, *_COPIES, "write"))
            self._recover(_COPIES)
        return self

    def check(self, *properties: Callable[[JobSnapshot], bool | str | None]) -> Self:
        """Check your own predicates in every state so far. Each gets a `JobSnapshot`, a read-only view of one state.

        A predicate is violated if it fails an `assert`, or returns False or an error message.

        Raises:
            CounterexampleError: A property is violated. The run up to that state is saved.
        """
        invariants = [job_invariant(self._system, each) for each in properties]
        for trace, steps in self._moments():
            for each in invariants:
                if (wrong := each.check(trace.states[steps])) is not None:
                    prefix = Trace(trace.states[: steps + 1], trace.actions[:steps])
                    raise counterexample(
                        self._system, violation(prefix, each.id, wrong), self._output, f"Found in {self}"
                    )
        return self

    def save(self, path: Folder) -> Path:
        """Write the scenario as a trace file for `coxless picture` and `replay`, and return its path.

        Raises:
            ValueError: The path ends in .svg, .html or .png.
        """
        return save_scenario(path, self._system, self._run.trace, repr(self))

    @property
    def _job(self) -> Job:
        job: Job = self._run.state.shared
        return job

    def _moments(self) -> Iterator[tuple[Trace, int]]:
        """Yield each state so far, as a trace and an index into its states."""
        first = 0
        for trace in (*self._ended, self._run.trace):
            yield from ((trace, steps) for steps in range(first, len(trace.states)))
            first = len(trace.actions)

    def _cut_off(self) -> frozenset[int]:
        return frozenset(who for who, own in enumerate(self._job.machines) if own.at == AWAY) - self._spares

    def _machine(self, machine: int) -> int:
        return checked_number("the machine", machine, 0, self._system.ranks - 1)

    @contextmanager
    def _call(self, call: str, *, after_the_end: bool = False) -> Iterator[None]:
        before = dict(vars(self))
        self._run, self._calls = self._run.branch(), (*self._calls, call)
        try:
            if self._job.ended and not after_the_end:
                raise ValueError(f"the job has {self._job.outcome}")
            yield
        except ValueError as error:
            if self._run.failure is None:
                vars(self).update(before)
                raise ValueError(f"{call}: {error}") from None
        if self._run.failure is not None:
            raise counterexample(self._system, self._run.failure, self._output, f"Found in {self}")

    def _require_health(self) -> None:
        job, ring = self._job, [self._job.machines[each] for each in self._job.ring]
        if 0 < len(job.present) < self._least and not self._spares:
            raise ValueError(f"the job waits for {self._least} machines: replace() or heal(), and recover()")
        if (
            not ring
            or any(job.votes)
            or self._spares
            or any(own.at != TRAINING or own.stalled or own.leaving for own in ring)
        ):
            raise ValueError("the job has yet to react to a fault or a spare: recover() first")

    def _write(self) -> None:
        for who in self._job.ring:
            self._take("write", who, "its last savepoint is open: savepoint() first")
        self._take_all(("begin_pull",))

    def _archive(self) -> None:
        self._require_health()
        writes = any(own.writes for own in self._job.machines)
        why = (
            "one is begun: checkpoint() completes it"
            if writes
            else "it has taken no savepoint since its last start or checkpoint: savepoint() first"
        )
        self._take("archive", self._job.ring[0], why)

    def _recover(self, copies: Collection[str]) -> None:
        if not self._job.present and not self._spares:
            if self._cut_off():
                raise ValueError("the machines that are left are cut off: heal(), or replace() a lost one")
            raise ValueError("no machine is left: replace() one, or resubmit()")
        self._elect()
        while self._take_all((*_CREW, "deadline", *copies)) or (not self._job.ring and self._take_all(("upload",))):
            pass
        self._elect()  # a machine that cannot kill its rank has left meanwhile

    def _elect(self) -> None:
        """Update the list of the job's machines. If some have gone, simulate how the rest elect the store's host."""
        job, host = self._job, self.store
        lost, cut = ([who for who in self._crew if job.machines[who].at == at] for at in (ABSENT, AWAY))
        staying = [who for who in job.present if not job.machines[who].leaving]
        if set(staying) & set(self._crew) and not set(staying) >= set(self._crew):
            host, run = elect(self._crew, lost, cut, set(self._crew) - {*lost, *cut, *staying}, self._least)
            if run.failure is not None:
                raise counterexample(run.system, run.failure, self._output, f"Found in an election of {self}")
            self._elections = (*self._elections, run)
        machines = staying or job.present or self._spares or self._crew
        self._crew = tuple(sorted(machines, key=lambda who: (who != host, who)))

    def _take(self, name: str, who: int, otherwise: str, result: str | None = None) -> None:
        for each in self._run.options():
            if (each.action.rank, each.action.name) == (who, name) and result in (None, each.action.result):
                self._run.take(each)
                return
        if self._job.machines[who].at == ABSENT:
            otherwise = f"it is gone already: replace({who}) and recover() first"
        if self._job.machines[who].at == AWAY:
            otherwise = "it is cut off: heal() and recover() first"
        raise ValueError(f"machine {who} cannot, since {otherwise}")

    def _take_all(self, steps: tuple[str, ...]) -> bool:
        """Take model steps whose names are in `steps` until none is possible, and return whether any was taken.

        When several are possible, the one that comes first in `steps` is taken.
        """
        count = len(self._run.actions)
        while options := [each for each in self._run.options() if each.action.name in steps and self._wants(each)]:
            before = self._job.present
            self._run.take(min(options, key=lambda each: steps.index(each.action.name)))
            self._spares -= set(self._job.present) - set(before)
        return len(self._run.actions) > count

    def _wants(self, option: Option) -> bool:
        action, joiners = option.action, tuple(sorted(self._spares - set(self._job.present)))
        if action.name == "upload":
            return action.rank not in self._cut_off()
        if action.name == "decide":
            return bool(action.result == (self._job.present, joiners))
        if action.name == "plan" and len(self._job.members) < self._least and not joiners:
            return action.result != planning.TRIAL and option.after.shared.plan.action not in (START, LOAD)
        return bool(joiners) if action.name == "admit" else action.name != "plan" or action.result == planning.AT_ONCE
