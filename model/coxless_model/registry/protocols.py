"""The entries of the store protocols, and of the models that only some commands take."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar

from coxless_model import hosts
from coxless_model.checker.results import Trace
from coxless_model.checker.search import DEADLOCK
from coxless_model.checker.system import Action, State, System
from coxless_model.moves import fencing, moving
from coxless_model.narration import protocol
from coxless_model.narration.faults import HAPPENS
from coxless_model.narration.hosts import narrate as narrate_hosts
from coxless_model.narration.lanes import AGAIN
from coxless_model.narration.moves import narrate as narrate_fencing
from coxless_model.narration.step import Narration
from coxless_model.narration.words import sentence
from coxless_model.registry import guards
from coxless_model.registry.entry import EVERY_USE, Bounds, Entry
from coxless_model.registry.guards import Guarded
from coxless_model.runs import itf, random_faults
from coxless_model.runs.configuration import configuration, configured
from coxless_model.spec import naive
from coxless_model.spec.environment import GRAY, STALE, Budgets
from coxless_model.spec.mutants import EQUIVALENT, MUTANTS, Mutant
from coxless_model.spec.step_table import moves

EVERY_FAULT = {name: 1 for name in Budgets._fields if name not in ("clock_skews", "stale_reads")}
"""One of each fault that the protocol notices and tolerates."""
_SMALL = {"ranks": 2, "iterations": 2}


class _OnAStore(Entry):
    def narrate(self, run: Trace) -> Narration:
        return protocol.narrate(run)

    def sentence(self, wrong: str) -> str:
        return sentence(wrong)

    def progress(self, state: State) -> int:
        return int(state.shared.ghost.decided)

    def when(self, progress: int) -> str:
        return f"in iteration {progress}" if progress else "at the start"

    def is_recovery(self, before: State, action: Action, after: State) -> bool:
        return action.name == "write_members" and self.progress(before) > 0

    def fault_clause(self, narration: Narration, index: int, budget: str) -> str:
        return HAPPENS[budget].format(narration.lanes[narration.steps[index].lane].removesuffix(AGAIN))


class HardenedEntry(_OnAStore):
    name = "hardened"
    commands: ClassVar[tuple[str, ...]] = (*EVERY_USE, "explore", "prove", "refinement", "cover")
    counted = (*Entry.counted, "rejoins")
    random_bounds: ClassVar[Mapping[str, Bounds]] = {
        "hypothesis": Bounds({"ranks": 3, "iterations": 3}, EVERY_FAULT),
        "fuzz": Bounds({"ranks": 4, "iterations": 6}, {name: 2 for name in EVERY_FAULT if name not in (*STALE, *GRAY)}),
    }
    rare: ClassVar[Mapping[str, Bounds]] = {
        "outnumber": Bounds({"iterations": 4}, {"store_losses": 2, "crashes": 4, "restarts": 4}),
        "renew_again": Bounds({"iterations": 16}, {"store_losses": 3, "crashes": 8, "restarts": 8, "lost_replies": 16}),
        "void_eviction": Bounds({"iterations": 4}, {"hangs": 3}),
        "clean_up_late": Bounds({"iterations": 5}, {"suspicions": 3}),
    }
    hidden_effects: ClassVar[Mapping[str, str]] = {
        "clean_up_restored": "With the guard the rank would remember this list, and delete it if it stays unused.",
        "content_addressed": "With the guard the key would name the members too, so no other list could replace it.",
        "finish_step": "With the guard the rank would now finish its training step, before it is counted in.",
        "nonce": "With the guard the rank would add a random nonce, since an earlier process may have this number.",
        "somebody_voted": "With the guard the new record would say that the last iteration is not committed.",
        "train_listed": "With the guard the rank, which is not on the list, would now ask to join and not train.",
    }

    def system(self, guard: str, given: Bounds) -> System:
        if guard:
            usual = configuration(self.mutants()[guard].system)
            return configured({**usual, **given.sizes, "budgets": given.faults or usual["budgets"]})
        sizes, faults = given.over(Bounds(_SMALL, {"crashes": 1, "restarts": 1}))
        # One for each process that may have to found the job, so that founding never hangs for want of time.
        founders = sizes["ranks"] + faults.get("restarts", 0) + faults.get("second_processes", 0)
        return configured({"protocol": self.name, **sizes, "budgets": {"join_timeouts": founders, **faults}})

    def _usual_bounds(self, command: str, guard: str) -> Bounds:
        return Bounds() if guard else super()._usual_bounds(command, guard)

    def guards(self) -> Mapping[str, str]:
        return {guard: each.removed for guard, each in self.mutants().items()}

    def mutants(self) -> Mapping[str, Mutant]:
        return {each.guard: each for each in (*MUTANTS, *EQUIVALENT)}

    def mutant_name(self, guard: str) -> str:
        return guard

    def missing(self, system: Any) -> tuple[str, ...]:
        return tuple(system.setting.missing)

    def variants(self, system: Any) -> Mapping[str, Callable[..., Any]]:
        return dict(system.setting.variants)

    def usual_moves(self, system: Any, state: State, action: Action) -> Iterable[tuple[Any, Any]]:
        p = state.ranks[action.rank].processes[int("second process" in action.note)]
        return ((p, move) for move in moves(system.setting._replace(variants=()), action.rank, p))

    def sound(self, system: Any) -> System:
        is_changed = system.setting.missing or system.setting.variants
        return configured({**self.stored(system), "missing": []}) if is_changed else system

    def stored(self, system: Any) -> Mapping[str, Any]:
        return configuration(system._replace(setting=system.setting._replace(variants=())))

    def fault_kinds(self) -> Mapping[str, str]:
        return {kind: kind for kind in random_faults.KINDS}

    def fault_traces(self, kinds: Sequence[str], **bounds: int) -> Iterator[tuple[str, itf.TraceFile]]:
        return random_faults.fault_scenarios(kinds, **bounds)

    def rules(self, system: Any) -> int:
        return int(3 * system.setting.ranks * system.setting.iterations)

    def faults(self, system: Any, run: Trace) -> Mapping[str, int]:
        """Those after the last decision test nothing."""
        last = system.setting.iterations
        steps = next((at for at, each in enumerate(run.states) if each.shared.ghost.decided == last), len(run.actions))
        return super().faults(system, Trace(run.states[: steps + 1], run.actions[:steps]))

    def rejoins(self, run: Trace) -> int:
        return sum(_rejoins(*step) for step in run.steps)


def _rejoins(before: State, action: Action, after: State) -> bool:
    if action.rank < 0:
        return False
    then, now = before.ranks[action.rank], after.ranks[action.rank]
    return 0 < then.highest < now.highest and not any(p.member for p in then.processes)


class MovingEntry(HardenedEntry):
    name = moving.PROTOCOL
    commands = ("check", "hypothesis", "fuzz", "picture", "replay")
    terms: ClassVar[Mapping[str, str]] = {"store_losses": "moves"}
    random_bounds: ClassVar[Mapping[str, Bounds]] = dict.fromkeys(
        ("hypothesis", "fuzz"), Bounds({"ranks": 3, "iterations": 4}, dict.fromkeys(moving.FAULTS, 2))
    )
    rare: ClassVar[Mapping[str, Bounds]] = {}
    hidden_effects: ClassVar[Mapping[str, str]] = {}
    slow_actions: ClassVar[Mapping[str, float]] = {"follow": 0.5, "settle": 0.5, "await_permit": 0.8}

    def system(self, guard: str, given: Bounds) -> System:
        sizes, faults = given.over(Bounds(_SMALL | {"lag": 0}, {"store_losses": 1}))
        founders = sizes["ranks"] * (1 + faults.get("store_losses", 0)) + faults.get("restarts", 0)
        founders *= bool(faults.get("crashes") or faults.get("leaves"))  # else all ranks come in the end
        return configured({"protocol": self.name, **sizes, "budgets": {"join_timeouts": founders, **faults}})

    def mutants(self) -> Mapping[str, Mutant]:
        return {}

    def sound(self, system: Any) -> System:
        return configured(self.stored(system)) if system.setting.variants else system

    def fault_clause(self, narration: Narration, index: int, budget: str) -> str:
        return "the store moves" if budget == "store_losses" else super().fault_clause(narration, index, budget)

    def fault_kinds(self) -> Mapping[str, str]:
        return {}


class FencingEntry(Guarded):
    name = fencing.PROTOCOL
    commands = ("check", "hypothesis", "fuzz", "mutants")
    terms: ClassVar[Mapping[str, str]] = {"store_losses": "moves", "suspicions": "permits"}
    random_bounds: ClassVar[Mapping[str, Bounds]] = dict.fromkeys(
        ("hypothesis", "fuzz"), Bounds({"ranks": 3, "iterations": 6}, dict.fromkeys(fencing.Budgets._fields, 2))
    )
    killers, mutations = fencing.GUARDS, guards.FENCING
    counted = ("faults",)

    def narrate(self, run: Trace) -> Narration:
        return narrate_fencing(run)

    def phases(self, state: State) -> Iterable[tuple[int, str]]:
        return ((who, f"in store {each[0]}") for who, each in enumerate(state.shared.ranks) if each is not None)

    def rules(self, system: Any) -> int:
        return 30


class NaiveEntry(_OnAStore):
    name = "naive"
    commands = ("check", "hypothesis", "fuzz", "picture", "replay", "explore")
    flaws = ("S1", "S2", "S3", DEADLOCK)

    def system(self, guard: str, given: Bounds) -> System:
        sizes, faults = given.over(Bounds(_SMALL, {"crashes": 1}))
        return configured({"protocol": self.name, **sizes, "budgets": faults})

    def variants(self, system: Any) -> Mapping[str, Callable[..., Any]]:
        return dict(system.variants)

    def usual_moves(self, system: Any, state: State, action: Action) -> Iterable[tuple[Any, Any]]:
        p = state.ranks[action.rank]
        return ((p, move) for move in naive.steps(system.ranks, system.iterations, action.rank, p))

    def sound(self, system: Any) -> System:
        return configured(self.stored(system)) if system.variants else system

    def stored(self, system: Any) -> Mapping[str, Any]:
        return configuration(system._replace(variants=()))


class TwoPhaseCommitEntry(Entry):
    name = "two-phase-commit"

    def system(self, guard: str, given: Bounds) -> System:
        sizes = {name: size for name, size in given.sizes.items() if name != "iterations"}
        return configured({"protocol": self.name, "ranks": 2, **sizes, "budgets": given.faults})


class TrainingEntry(Entry):
    """Its steps are the library's own code. Some mutants die only in unit tests, so `mutants` just lists them."""

    name = "training"
    commands = ("check", "hypothesis", "fuzz", "replay")
    counted = ("faults",)

    def guards(self) -> Mapping[str, str]:
        system: Any = self.system("", Bounds())
        return dict(system.guards())

    def faults(self, system: Any, run: Trace) -> Mapping[str, int]:
        """By their actions, since one fault may empty several budgets."""
        return Counter(each.name.partition(",")[0] for each in run.actions if system.fair(each) is None)

    def rules(self, system: Any) -> int:
        return 60


class HostsEntry(Guarded):
    name = hosts.PROTOCOL
    commands = ("check", "hypothesis", "fuzz", "mutants")
    killers, mutations = hosts.GUARDS, guards.HOSTS
    unbounded_faults = "any number of lost ranks, failed steps and missed decisions"
    counted = ()

    def narrate(self, run: Trace) -> Narration:
        return narrate_hosts(run)

    def rules(self, system: Any) -> int:
        return 60
