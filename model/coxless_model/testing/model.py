"""`Model`: a bounded model of the protocol, checked by random search or exhaustively."""

import warnings
from collections.abc import Iterable, Mapping
from datetime import timedelta

from coxless_model import hypothesis_machine
from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.results import Limits, Verdict
from coxless_model.checker.search import explore, goal_of
from coxless_model.checker.system import System
from coxless_model.moves.moving import PROTOCOL as MOVING
from coxless_model.registry.lookup import MODELS, entry_of
from coxless_model.runs import names
from coxless_model.runs.configuration import BUDGETS, configured
from coxless_model.runs.mutant_runs import unrolled
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive
from coxless_model.testing.counterexamples import Folder, counterexample, folder_named
from coxless_model.testing.reach import Reach
from coxless_model.testing.run import violation
from coxless_model.testing.snapshot import Property, invariant
from coxless_model.testing.variants import Variant, with_variants

_SEARCHED = "Found by the search of all states. No run within these bounds fails sooner."
_LASSO = "Found by the search of all fair runs."


def protocol_named(protocol: str) -> str:
    """Return the canonical name of a protocol. Raises ValueError for an unknown one."""
    return names.named(str(protocol), ("hardened", MOVING, "naive"), "protocol")


def bounded(protocol: str, ranks: int, iterations: int, min_ranks: int, faults: Mapping[str, int]) -> Hardened | Naive:
    """Build a finite model of the "hardened" (coxless's own) or "naive" protocol. Raises ValueError for a bad argument.

    `faults` says how often each kind of fault may happen in a run, such as `{"crashes": 1}`.
    """
    least = {} if type(min_ranks) is int and min_ranks == 1 and protocol == "naive" else {"min_ranks": min_ranks}
    system = configured({"protocol": protocol, "ranks": ranks, "iterations": iterations, **least, "budgets": faults})
    assert isinstance(system, Hardened | Naive)
    return system


def listed[T](properties: Iterable[T]) -> Iterable[T]:
    """Return `properties` unchanged. Raises TypeError if it is a string or not iterable, such as one function."""
    if not isinstance(properties, Iterable) or isinstance(properties, str):
        raise TypeError(f"properties is {properties!r:.60}: give a list of functions")
    return properties


class Model:
    """A bounded model of the protocol, on which you check its guarantees and your own, exhaustively or by random runs.

    Args:
        ranks: The size of the job.
        iterations: A run ends when this iteration is decided.
        protocol: "hardened" is the library's protocol. "naive" is a flawed six-phase protocol, for you to repair.
            "moving" is the library's with a store that the launchers can move, as often as the fault `moves` says.
        min_ranks: No iteration is decided with fewer participants.
        properties: Predicates that have to hold in every state. Each gets a `Snapshot`, a read-only view of the state.
        variants: Your changes to the protocol: maps a step's name to a function that returns the modified step.
        **faults: How often each kind of fault may happen in a run, such as `crashes=1, restarts=1`. The kinds are the
            options of `coxless check`. By default none happens, except that each process may time out while a new job
            waits for absent ranks. The naive protocol has `crashes`, `restarts` and `skews` (clock skews).

    Raises:
        ValueError: A number is out of range, or a protocol, fault or step is unknown.
        TypeError: A property or variant is no function.
    """

    def __init__(
        self,
        ranks: int = 2,
        iterations: int = 2,
        *,
        protocol: str = "hardened",
        min_ranks: int = 1,
        properties: Iterable[Property] = (),
        variants: Mapping[str, Variant] | None = None,
        **faults: int,
    ) -> None:
        protocol = protocol_named(protocol)
        known = {MODELS[protocol].term(name): name for name in BUDGETS[protocol]}
        listing = f"the faults are {', '.join(known)}"
        if "moves" in faults.keys() - known.keys():
            raise ValueError(f"the {protocol} protocol has no moves: give protocol={MOVING!r}")
        budgets = {known[names.named(name, known, "fault", listing)]: most for name, most in faults.items()}
        system = bounded(protocol, ranks, iterations, min_ranks, budgets)
        if isinstance(system, Hardened):
            # Without its join timeout, a process would wait for ever for a rank that crashed at the start.
            processes = ranks + system.budgets.restarts + system.budgets.second_processes
            stores = 1 + system.budgets.store_losses * (protocol == MOVING)
            budgets.setdefault("join_timeouts", processes * stores)
            system = bounded(protocol, ranks, iterations, min_ranks, budgets)
        system = with_variants(system, {} if variants is None else variants)
        self._system: System = system._replace(
            own_invariants=tuple(invariant(system, each) for each in listed(properties))
        )
        self._variants = tuple(entry_of(system).variants(system))

    def run_hypothesis(self, *, max_examples: int = 100, seed: int | None = None, output: Folder = ".") -> Reach:
        """Search random runs with Hypothesis for one that violates a property, and return coverage statistics.

        A search that finds no violation is not a proof. It warns if the ranks never agreed on an iteration, or if no
        run took a protocol step that you changed with the model's `variants`.

        Args:
            max_examples: How many examples Hypothesis tries. Each has several runs.
            seed: Makes the same examples again. By default Hypothesis's settings profile decides, or its option
                `--hypothesis-seed`.
            output: The folder for the trace of a counterexample.

        Returns:
            Coverage statistics of the runs.

        Raises:
            CounterexampleError: A property is violated. The run is shrunk and saved.
        """
        reach = hypothesis_machine.check(self._system, hypothesis_machine.own_profile(max_examples), output, seed=seed)
        if not reach.iterations:
            warnings.warn(
                "no run has decided an iteration, so little was tested: call search(liveness=True)", stacklevel=2
            )
        self._warn_of_untested_variants(reach.taken)
        return reach

    def search(self, *, liveness: bool = False, timeout: timedelta = timedelta(minutes=2), output: Folder = ".") -> int:
        """Check the properties in every reachable state, as `coxless check` does, and return the number of states.

        It also finds deadlocks. It warns if no run takes a protocol step that you changed with the model's `variants`.

        Args:
            liveness: Also check that every fairly scheduled run makes progress. This is a second search.
            timeout: How long each search may take.
            output: The folder for the trace of a counterexample.

        Returns:
            The number of states, in all of which the properties hold.

        Raises:
            CounterexampleError: A property is violated. The run is saved; for a safety property it is a shortest one.
            TimeoutError: The search has run out of time, or the bounds are too large for it. It has shown nothing.
        """
        if not isinstance(timeout, timedelta):
            raise TypeError(f"timeout is {timeout!r:.60}: give a timedelta, such as timedelta(seconds=60)")
        system, seconds, output = self._system, timeout.total_seconds(), folder_named(output)
        limits = Limits(seconds=seconds)
        # No symmetry reduction: a property or variant may treat the ranks differently.
        result = explore(system, limits=limits)
        for found in (goal_of(system, each) for each in result.counterexamples):
            raise counterexample(system, violation(found.trace, found.property, found.wrong), output, _SEARCHED)
        verdict, reason, spent = result.verdict, result.reason, result.seconds
        if liveness and verdict is Verdict.HOLDS:
            lively = check_liveness(system, limits=limits)
            for lasso in lively.lassos:
                trace, loop = unrolled(lasso)
                failure = violation(trace, lasso.goal, lasso.wrong)._replace(loop=loop)
                raise counterexample(system, failure, output, _LASSO)
            verdict, reason, spent = lively.verdict, lively.reason, lively.seconds
        if verdict is not Verdict.HOLDS:
            why, way_out = f"{timeout} has passed", "a longer timeout or smaller bounds"
            if spent < seconds:
                why, way_out = f"the states do not fit its encoding ({reason})", "smaller bounds"
            raise TimeoutError(f"the search has shown nothing, since {why}: give {way_out}, or call run_hypothesis()")
        self._warn_of_untested_variants(result.taken)
        return result.states

    def _warn_of_untested_variants(self, taken: Mapping[str, int]) -> None:
        if missed := [name for name in self._variants if not taken.get(name)]:
            warnings.warn(
                f"no run has taken the step {', '.join(missed)}, so its variant was not tested: "
                "allow the faults and iterations that lead to it",
                stacklevel=3,
            )
