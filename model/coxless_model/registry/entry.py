"""The interface between a model and the commands. Its actions and properties are those of its `System`."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, System
from coxless_model.narration.faults import noun
from coxless_model.narration.step import Narration, by_action_names
from coxless_model.narration.values import plain
from coxless_model.runs import claims, itf
from coxless_model.runs.configuration import configuration, configured
from coxless_model.runs.mutant_runs import AnyMutant

EVERY_USE = ("check", "hypothesis", "fuzz", "trace", "picture", "replay", "mutants")
URGENCIES = (0.8, 0.3, 0.05)
UNBUDGETED = "other"
"""The kind of the faults that no budget pays for, such as a link that heals."""


class Bounds(NamedTuple):
    """The sizes of a system and its budgets of faults, by the names that a trace file has."""

    sizes: Mapping[str, int] = {}
    faults: Mapping[str, int] = {}

    def over(self, usual: Bounds) -> Bounds:
        """These bounds, completed by defaults. Naming one fault rules out the others."""
        return Bounds({**usual.sizes, **self.sizes}, self.faults or usual.faults)


class Entry:
    """A model as the commands see it. A subclass overrides what its model has of its own."""

    name: ClassVar[str]
    commands: ClassVar[tuple[str, ...]] = ("check",)
    """Those that take this model."""
    terms: ClassVar[Mapping[str, str]] = {}
    """Its own word for a bound, in flags and output: "losses" for "crashes"."""
    random_bounds: ClassVar[Mapping[str, Bounds]] = {}
    """The defaults of `hypothesis` and `fuzz`, where they are not those of `check`."""
    rare: ClassVar[Mapping[str, Bounds]] = {}
    """By guard, the defaults of `hypothesis` for a mutant that seldom fails within the usual ones."""
    examples: ClassVar[int] = 25
    """How many `hypothesis` tries by default."""
    lockstep_examples: ClassVar[int] = 25
    """The same with the library in lockstep."""
    screened_examples: ClassVar[int] = 0
    """So many more it then tries on the model alone. The library follows only their rare runs."""
    flaws: ClassVar[tuple[str, ...]] = ()
    """Properties that are known to fail. `check` finds a counterexample of each."""
    hidden_effects: ClassVar[Mapping[str, str]] = {}
    """By guard, what it changes in a step that has the same words without it."""
    stage: ClassVar[str] = "iteration"
    """What `progress` counts."""
    slow_actions: ClassVar[Mapping[str, float]] = {}
    """For each of these, the share of the random runs that take it only when nothing else can happen."""
    windows: ClassVar[Mapping[str, tuple[Callable[[Any], object], ...]]] = {}
    """By kind of fault, tests of the shared state. Some random runs save the fault for a state that passes one."""
    counted: ClassVar[tuple[str, ...]] = ("iterations", "faults")
    """Which of these and "rejoins" its random runs count."""
    decides: ClassVar[str] = "iterations"
    """What `decided` counts."""
    unbounded_faults: ClassVar[str] = ""
    """The faults that may happen any number of times."""

    # -- systems and mutants

    def system(self, guard: str, given: Bounds) -> System:
        """The model, or its mutant without the guard, with the defaults of `check`. Raises ValueError."""
        return configured({"protocol": self.name, "mutant": guard, **given.sizes, "budgets": given.faults})

    def system_for(self, command: str, guard: str, given: Bounds) -> System:
        """The same with the defaults of any command."""
        if command == "hypothesis" and guard in self.rare:
            given = given.over(self.rare[guard])
        return self.system(guard, given.over(self._usual_bounds(command, guard)))

    def _usual_bounds(self, command: str, guard: str) -> Bounds:
        return self.random_bounds.get(command, Bounds())

    def guards(self) -> Mapping[str, str]:
        """For each guard, what the model does without it."""
        return {}

    def mutants(self) -> Mapping[str, AnyMutant]:
        """By their guards, the mutants that a search is known to decide."""
        return {}

    def mutant_name(self, guard: str) -> str:
        """What a command line calls the mutant."""
        return f"{self.name}:{guard}"

    def missing(self, system: System) -> tuple[str, ...]:
        """The guards that the system lacks."""
        guard = self.stored(system).get("mutant")
        return (guard,) if guard else ()

    def variants(self, system: Any) -> Mapping[str, Callable[..., Any]]:
        """By the name of a step, the user's change to its moves."""
        return {}

    def usual_moves(self, system: Any, state: State, action: Action) -> Iterable[tuple[Any, Any]]:
        """The process that takes the action, with each move that it has without variants."""
        return ()

    def sound(self, system: System) -> System:
        """The system with all its guards, and without variants."""
        return configured(configuration(system) | {"mutant": ""}) if self.missing(system) else system

    # -- words

    def narrate(self, run: Trace) -> Narration:
        """The steps of a run in words."""
        return by_action_names(run)

    def progress(self, state: State) -> int:
        """How far the job has come. 0 at the start, and always in a model that does not count."""
        return 0

    def when(self, progress: int) -> str:
        return f"after {self.stage} {progress}" if progress else "at the start"

    def is_recovery(self, before: State, action: Action, after: State) -> bool:
        """Whether the step is no fault, and yet happens only after one."""
        return False

    def fault_clause(self, narration: Narration, index: int, budget: str) -> str:
        """The fault in this step, for a title."""
        step = narration.steps[index]
        who = step.actor or narration.lanes[step.lane]
        return f"a {noun(self.term(budget), 1)}" + (f" of {who}" if who[-1].isdigit() else "")

    def sentence(self, wrong: str) -> str:
        """A sentence of one of its properties, in the words of the narration."""
        return plain(wrong)

    def verdict(self, system: System, name: str, wrong: str) -> str:
        """The same for any property. The text of a user's own stays as it is."""
        return wrong if self.is_own(system, name) else self.sentence(wrong)

    def is_own(self, system: System, name: str) -> bool:
        """Whether the property is a user's."""
        return claims.is_own(configured(self.stored(system)), name)

    def stored(self, system: System) -> Mapping[str, Any]:
        """The configuration of the system, without a user's properties and variants."""
        return configuration(system)

    def term(self, bound: str) -> str:
        return self.terms.get(bound, bound)

    # -- random runs

    def fault_kinds(self) -> Mapping[str, str]:
        """Each spelling that `trace --kind` takes, and the usual one for it."""
        return {}

    def fault_traces(self, kinds: Sequence[str], **bounds: int) -> Iterator[tuple[str, itf.TraceFile]]:
        """Named random runs with these faults. The bounds are ranks, iterations, length, seed and count.

        Raises ValueError if they rule a fault out.
        """
        return iter(())

    def trace_length(self, ranks: int, iterations: int) -> int | None:
        """How many steps such a run may take; None for the default of `trace --length`."""
        return None

    def rules(self, system: Any) -> int:
        """How many rules a Hypothesis example needs for a few runs to their end."""
        return 9 * len(system.initial().ranks)

    def urgencies(self, fault: str) -> Sequence[float]:
        """Each run has one of these: the chance that the fault strikes in a step in which it is due and can."""
        return URGENCIES

    def phases(self, state: State) -> Iterable[tuple[int, str]]:
        """For each process its rank, and what it is about to do. The fuzzer measures its coverage by them."""
        ranks = enumerate(state.ranks)
        return ((who, each.at) for who, own in ranks if own is not None for each in getattr(own, "processes", (own,)))

    def faults(self, system: Any, run: Trace) -> Mapping[str, int]:
        """For each kind of fault that may happen, how often it has in the run."""
        first, last = (getattr(run.states[each].shared, "budgets", None) for each in (0, -1))
        allowed = {} if first is None else first._asdict()
        return {self.term(name): most - getattr(last, name) for name, most in allowed.items() if most}

    def decided(self, run: Trace) -> Iterable[int]:
        """The iterations that the run has decided."""
        return range(1, getattr(getattr(run.states[-1].shared, "ghost", None), "decided", 0) + 1)

    def rejoins(self, run: Trace) -> int:
        """How often a rank or machine has taken part again."""
        return 0

    def smaller(self, system: Any, spent: Mapping[str, int], *, same_size: bool) -> Iterable[System]:
        """Systems in which a brief search may find a shorter failure than that of a run with these faults."""
        return ()
