"""`Scenario`: a scripted model run of the protocol (advance, crash, restart, suspect, lose a reply or the store)."""

import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, System
from coxless_model.moves.moving import PROTOCOL as MOVING
from coxless_model.moves.moving import Moving
from coxless_model.runs import itf
from coxless_model.runs.configuration import MOST
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive
from coxless_model.testing.counterexamples import Folder, counterexample, folder_named, why_unreadable
from coxless_model.testing.model import bounded, protocol_named
from coxless_model.testing.naive_scheduler import NaiveScheduler
from coxless_model.testing.run import Run, violation
from coxless_model.testing.scheduler import ImpossibleError, Scheduler, Strike, faults_of
from coxless_model.testing.snapshot import Property, Snapshot, invariant, snapshot
from coxless_model.testing.variants import Variant, step_named, with_variants

TITLE = "a scenario"
"""The title of a saved scenario, by which `coxless replay` knows it."""
_FAULTS: dict[str, tuple[str, ...]] = {
    "hardened": ("crashes", "restarts", "suspicions", "failed_votes", "lost_replies", "store_losses", "join_timeouts"),
    "naive": ("crashes", "restarts", "skews"),
}
_FAULTS[MOVING] = _FAULTS["hardened"]


class Scenario:
    """A run of the protocol's model, scripted by chained calls. It starts in iteration 0, before any decision.

    Each call changes the scenario and returns it. The protocol's guarantees are checked after every store operation. A
    call that the job cannot carry out raises ValueError, and leaves the scenario as it was. The exception is `advance`,
    which runs to the next iteration: if it fails, the faults that were scheduled for it are discarded.

    Args:
        ranks: The size of the job.
        protocol: "hardened" is coxless's protocol, and "naive" a flawed one, for comparison. In the naive one the ranks
            run in lockstep, the only faults are `crash`, `restart` and `suspect` (a live rank is taken for dead), and
            an endless wait is reported as a violation of liveness (property L1). "moving" is coxless's protocol on a
            store that the launchers can move: it has `move_store` and `follow` in place of `lose_store`.
        min_ranks: No iteration is decided with fewer participants.
        variants: Your changes to the protocol: maps a step's name to a function that returns the modified step.
        output: The folder for the trace of a counterexample.
    """

    def __init__(
        self,
        ranks: int,
        *,
        protocol: str = "hardened",
        min_ranks: int = 1,
        variants: Mapping[str, Variant] | None = None,
        output: Folder = ".",
    ) -> None:
        protocol = protocol_named(protocol)
        system = bounded(protocol, ranks, MOST, min_ranks, dict.fromkeys(_FAULTS[protocol], MOST))
        self._system = with_variants(system, {} if variants is None else variants)
        self._output = folder_named(output)
        self._run = Run(self._system)
        self._iteration = 0
        self._strikes: list[Strike] = []
        named = None if protocol == "hardened" else protocol
        self._calls = [_call("Scenario", ranks=ranks, protocol=named, min_ranks=None if min_ranks == 1 else min_ranks)]

    def __repr__(self) -> str:
        return ".".join([*self._calls, *(each.call for each in self._strikes)])

    def __copy__(self) -> Self:
        other = object.__new__(type(self))
        lists = {"_strikes": [*self._strikes], "_calls": [*self._calls]}
        vars(other).update(vars(self), _run=self._run.branch(), **lists)
        return other

    @property
    def state(self) -> Snapshot:
        """The state that the job is in now."""
        return snapshot(self._system, self._finished()[1].states[-1])

    @property
    def states(self) -> tuple[Snapshot, ...]:
        """The job's initial state, and its state after each store operation and each fault so far."""
        return tuple(snapshot(self._system, each) for each in self._finished()[1].states)

    def advance(self, times: int | None = None, *, to: int | None = None, first: int | None = None) -> Self:
        """Let the running ranks finish their step and agree on the next iteration. Timeouts expire if needed.

        Once a rank has followed a move, this is about the ranks on its store. The others then get as far as they can.

        Args:
            times: How many iterations to advance by. One by default.
            to: The iteration to advance to, in place of `times`.
            first: The rank that is scheduled before all others, so that it decides the iteration if it competes. By
                default it is the lowest rank that has a fault scheduled, or else the lowest rank.
        """
        if to is not None and times is not None:
            raise ValueError(f"advance got both times={times!r} and to={to!r}: give one of them")
        if to is None:
            target = self._iteration + (
                1 if times is None else checked_number("times", times, 1, MOST - 1 - self._iteration)
            )
        else:
            target = checked_number("to", to, self._iteration + 1, MOST - 1)
        fastest = () if first is None else (self._running(first),)
        strikes, self._strikes = self._strikes, []
        calls = [
            *(each.call for each in strikes),
            _call("advance", times=times, to=to, first=first),
        ]
        run = self._run.branch()
        for iteration in range(self._iteration + 1, target + 1):
            struck = sorted(each.rank for each in strikes)
            behind = self._left_behind()
            order = [
                each for each in dict.fromkeys((*fastest, *struck, *range(len(run.state.ranks)))) if each not in behind
            ]
            self._schedule(run, iteration, order, strikes, calls, behind)
            strikes = []
        self._run, self._iteration = run, target
        self._calls += calls
        return self

    def crash(self, rank: int, *, before: str | None = None) -> Self:
        """Kill the rank's process now, or just before it takes the protocol step named by `before`, such as "arrive".

        With `before`, the crash happens during the next `advance()` call, which runs the job to its next iteration.
        """
        self._running(rank)
        if before is not None:
            return self._strike("crashes", rank, step_named(self._system, before), _call("crash", rank, before=before))
        self._inject("crashes", rank, _call("crash", rank))
        return self

    def restart(self, rank: int) -> Self:
        """Start a new process of a crashed rank, which asks to rejoin. It takes part from the next iteration on."""
        if self._is_running(rank):
            raise ValueError(f"rank {rank} is running: crash({rank}) first; if that has `before`, then advance() too")
        self._inject("restarts", rank, _call("restart", rank))
        return self

    def lose_store(self) -> Self:
        """Restart the store now, without its data. The ranks notice when they next try to agree on an iteration."""
        self._refuse_in_naive("lose_store")
        if isinstance(self._system, Moving):
            raise ValueError("a store that can move is not restarted: call move_store(), and follow() for each rank")
        self._inject("store_losses", ENVIRONMENT, _call("lose_store"))
        return self

    def move_store(self) -> Self:
        """Let the launchers choose a new, empty store. The old one lives on, with each rank that does not `follow`."""
        if not isinstance(self._system, Moving):
            raise ValueError(f"this scenario's store cannot move: begin with Scenario(..., protocol={MOVING!r})")
        self._inject("store_losses", ENVIRONMENT, _call("move_store"))
        return self

    def follow(self, rank: int, *, voted: bool = False) -> Self:
        """Let the rank learn of the newest store. Its connections break, and it never returns to an earlier one.

        With `voted`, it first arrives at the barrier of its old store, so that the ranks there can decide once more.
        """
        run, rank = self._run.branch(), self._rank(rank)
        for name in ("arrive", "follow")[not voted :]:
            steps = [each for each in run.options(()) if (each.action.rank, each.action.name) == (rank, name)]
            if not steps:
                raise ValueError(
                    f"rank {rank} has no newer store to follow to: call move_store() first"
                    if name == "follow"
                    else f"rank {rank} is not training, so it cannot vote: leave out voted"
                )
            run.take(steps[-1])
        self._run = run
        self._calls.append(_call("follow", rank, voted=voted or None))
        return self

    def suspect(self, rank: int) -> Self:
        """Pause the rank while the others agree on the next iteration, so that they take it for dead and drop it.

        The rank then wakes up and asks to rejoin. All this happens during the next `advance()` call.
        """
        return self._strike("suspicions", self._participant(rank), None, _call("suspect", rank))

    def fail_step(self, rank: int) -> Self:
        """Make the rank's training step fail, so that no rank applies this iteration's optimizer update."""
        self._refuse_in_naive("fail_step")
        return self._strike("failed_votes", self._participant(rank), "arrive", _call("fail_step", rank))

    def lose_reply(self, rank: int, *, of: str | None = None) -> Self:
        """Make the rank lose the reply to a store operation that the store has applied, by breaking its connection.

        This happens during the next `advance()` call, to the rank's next operation or to the protocol step named by
        `of`. A step that only sets or appends to a key has no reply, so there the write itself is lost.
        """
        self._refuse_in_naive("lose_reply")
        step = None if of is None else step_named(self._system, of)
        return self._strike("lost_replies", self._running(rank), step, _call("lose_reply", rank, of=of))

    def check(self, *properties: Property) -> Self:
        """Check your own predicates in every state so far. Each gets a `Snapshot`, a read-only view of one state.

        Raises:
            CounterexampleError: A property is violated. The run up to that state is saved.
        """
        system, trace = self._finished()
        system = system._replace(own_invariants=tuple(invariant(system, each) for each in properties))
        for steps, state in enumerate(trace.states):
            for each in system.own_invariants:
                if (wrong := each.check(state)) is not None:
                    prefix = Trace(trace.states[: steps + 1], trace.actions[:steps])
                    raise counterexample(system, violation(prefix, each.id, wrong), self._output, f"Found in {self}")
        return self

    def save(self, path: Folder) -> Path:
        """Write the scenario as a trace file for `coxless picture`, `replay` and `explore`, and return its path.

        Raises:
            ValueError: The path ends in .svg, .html or .png, or you have changed a protocol step with `variants`,
                whose code a trace cannot hold.
        """
        return save_scenario(path, *self._finished(), repr(self))

    def _finished(self) -> tuple[Hardened | Naive, Trace]:
        """Return the scenario's model and trace. Raises ValueError if a scheduled fault has yet to happen."""
        for strike in self._strikes:
            raise ValueError(f"{strike.call} strikes in the next advance, and none follows: call advance()")
        return self._system, self._run.trace

    def _left_behind(self) -> tuple[int, ...]:
        """Return the ranks whose store is older than that of another rank."""
        following = self._run.state.shared.following if isinstance(self._system, Moving) else ()
        return tuple(rank for rank, store in enumerate(following) if store < max(following))

    def _refuse_in_naive(self, fault: str) -> None:
        if isinstance(self._system, Naive):
            raise ValueError(f"the naive protocol has no {fault}: its faults are crash, restart and suspect")

    def _rank(self, rank: int) -> int:
        return checked_number("the rank", rank, 0, len(self._run.state.ranks) - 1)

    def _is_running(self, rank: int) -> bool:
        return self._rank(rank) in snapshot(self._system, self._run.state).alive

    def _running(self, rank: int) -> int:
        if not self._is_running(rank):
            raise ValueError(f"rank {rank} has crashed: restart({rank}) first")
        return rank

    def _participant(self, rank: int) -> int:
        if self._running(rank) not in snapshot(self._system, self._run.state).taking_part:
            raise ValueError(f"rank {rank} does not take part in iteration {self._iteration}: advance() first")
        return rank

    def _strike(self, budget: str, rank: int, step: str | None, call: str) -> Self:
        self._strikes.append(Strike(budget, rank, step, call))
        return self

    def _inject(self, budget: str, rank: int, call: str) -> None:
        """Inject a fault now, of the kind that `budget` names, such as "crashes" or "restarts".

        A restarted rank then runs until it blocks. `call` is the user's method call as text, kept for messages.
        """
        run = self._run.branch()
        run.take(faults_of(run, budget, rank)[0])
        self._schedule(run, 0, (rank,) if budget == "restarts" else (), (), [call])
        self._run = run
        self._calls.append(call)

    def _schedule(
        self,
        run: Run,
        target: int,
        order: Sequence[int],
        strikes: Sequence[Strike],
        calls: Sequence[str],
        behind: Sequence[int] = (),
    ) -> None:
        try:
            if isinstance(self._system, Naive):
                NaiveScheduler(run, target, order, strikes).run()
            else:
                Scheduler(self._system, run, target, order, strikes).run()
                if behind:
                    Scheduler(self._system, run, MOST, behind).run_left_behind()
        except ImpossibleError as error:
            raise ValueError(f"{calls[-1]}: {error}") from None
        if run.failure is not None:
            origin = f"Found in {'.'.join([*self._calls, *calls])}"
            raise counterexample(self._system, run.failure, self._output, origin)


def save_scenario(path: Folder, system: System, trace: Trace, calls: str) -> Path:
    """Write a scenario's trace to a file and return the path. Raises ValueError for a .svg, .html or .png path.

    `calls` is the Python code that built the scenario. It is saved as the trace's description.
    """
    if Path(path).suffix.lower() in (".svg", ".html", ".png"):
        raise ValueError(f"{str(path)!r} names a picture: save a *{itf.SUFFIX}, and draw it with `coxless picture`")
    itf.write(Path(path), itf.trace_file(system, trace, title=TITLE, prose=calls))
    if why := why_unreadable(Path(path)):
        warnings.warn(why, stacklevel=3)
    return Path(path)


def checked_number(name: str, value: object, least: int, most: int) -> int:
    if type(value) is not int or not least <= value <= most:
        raise ValueError(f"{name} is {value!r:.60}: give an integer from {least} to {most}")
    return value


def _call(name: str, *arguments: object, **options: object) -> str:
    """Format a call as Python code, leaving out the options that are None."""
    named = (f"{option}={value!r}" for option, value in options.items() if value is not None)
    return f"{name}({', '.join((*map(repr, arguments), *named))})"
