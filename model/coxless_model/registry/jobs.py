"""The entries of the three models of a job with savepoints."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import Any, ClassVar

from coxless_model.checker.results import Trace
from coxless_model.checker.system import State, System
from coxless_model.failover import state as failover_state
from coxless_model.narration import failover
from coxless_model.narration.step import Narration
from coxless_model.narration.values import singular
from coxless_model.registry import guards
from coxless_model.registry.entry import EVERY_USE, UNBUDGETED, URGENCIES, Bounds
from coxless_model.registry.guards import Guarded
from coxless_model.runs import itf
from coxless_model.runs.job_faults import Course, job_traces
from coxless_model.savepoints.machine import ledger
from coxless_model.savepoints.mirrors import state as mirrors_state
from coxless_model.savepoints.narration import machine as savepoints
from coxless_model.savepoints.narration import mirrors

_RARE = (0.1, 0.03, 0.01, 0.01, 0.0)
"""Urgencies for a job of several machines. Its runs are long, and most of its faults can strike in every step."""
_FOLLOWS = {"restarts": "crashes", "lost_replies": "failed_votes"}
"""Faults that can only happen after another."""


def _random(ranks: int, iterations: int, **faults: int) -> Mapping[str, Bounds]:
    """So many faults, because a random run spends several before its first commit."""
    return dict.fromkeys(("hypothesis", "fuzz"), Bounds({"ranks": ranks, "iterations": iterations}, faults))


class _Job(Guarded):
    commands = EVERY_USE
    course: ClassVar[Course]
    stage = "savepoint"

    def progress(self, state: State) -> int:
        return self.course.committed(state)

    def fault_kinds(self) -> Mapping[str, str]:
        return {
            singular(name): kind for kind, budget in self._budgets().items() for name in (self.term(budget), budget)
        }

    def fault_traces(self, kinds: Sequence[str], **bounds: int) -> Iterator[tuple[str, itf.TraceFile]]:
        if "cut" in kinds and bounds["ranks"] == 1:
            raise ValueError("a cut separates machines, and --machines is 1: give 2 or more")
        faults = Counter(self._budgets()[kind] for kind in kinds)
        faults |= Counter({_FOLLOWS[name]: most for name, most in faults.items() if name in _FOLLOWS})
        sizes = {name: bounds.pop(name) for name in ("ranks", "iterations")}
        return job_traces(self.system("", Bounds(sizes, faults)), self.course, kinds, **bounds)

    def trace_length(self, ranks: int, iterations: int) -> int:
        return 100 * ranks * iterations

    def decided(self, run: Trace) -> Iterable[int]:
        return set(map(self.course.committed, run.states)) - {0}

    def _budgets(self) -> dict[str, str]:
        return {singular(self.term(budget)): budget for budget in self.random_bounds["fuzz"].faults}


class SavepointsEntry(_Job):
    name = "savepoints"
    terms: ClassVar[Mapping[str, str]] = {"failed_votes": "failed_copies", "store_losses": "lost_votes"}
    random_bounds = _random(3, 8, crashes=10, failed_votes=3, store_losses=3, stalls=3)
    killers, mutations = ledger.GUARDS, guards.SAVEPOINTS
    rare: ClassVar[Mapping[str, Bounds]] = {
        "await_unpin": Bounds({"ranks": 1}, {"crashes": 0}),
        "read_first": Bounds({"ranks": 1}, {"crashes": 10}),
        "skip_if_closed": Bounds({"ranks": 2}, {"failed_votes": 8}),
        "await_final": Bounds({"ranks": 1, "iterations": 3}, {"stalls": 1}),
    }
    slow_actions: ClassVar[Mapping[str, float]] = {"pass_by": 0.5, "unpin": 0.3, "read": 0.3}
    course = Course(
        committed=lambda state: state.shared.last_commit.tick if state.shared.last_commit else 0,
        has_recovered=lambda state: state.shared.ledger.round is None,
    )

    def narrate(self, run: Trace) -> Narration:
        return savepoints.narrate(run)


class _OfMachines(_Job):
    frequent: ClassVar[tuple[str, ...]]
    """The faults that can strike in few steps, and so have to take their chance."""
    edition: ClassVar[int]

    def system(self, guard: str, given: Bounds) -> System:
        return super().system(guard, given.over(Bounds({"edition": self.edition})))

    def rules(self, system: Any) -> int:
        return int(20 * system.ranks * system.ticks)  # a machine takes few steps before it waits for another

    def phases(self, state: State) -> Iterable[tuple[int, str]]:
        return enumerate(own.at for own in state.shared.machines)

    def urgencies(self, fault: str) -> Sequence[float]:
        return URGENCIES if fault in self.frequent else _RARE


_MACHINES = {"ranks": "machines", "crashes": "losses", "restarts": "replacements", "leaves": "stops"}


def _has_committed(job: mirrors_state.Job) -> bool:
    return job.ghost.last is not None


def _is_writing(job: mirrors_state.Job) -> bool:
    return any(own.writes for own in job.machines)


def _has_failed_to_write(job: mirrors_state.Job) -> bool:
    return job.unwritten and job.plan is not None


def _folder_is_ahead(job: mirrors_state.Job) -> bool:
    return bool(job.checkpoint and job.ghost.last and job.checkpoint.saved > job.ghost.last)


def _has_absentee(job: mirrors_state.Job) -> bool:
    return any(own.at == mirrors_state.AWAY and own.copies for own in job.machines)


def _has_checkpoint_and_absentee(job: mirrors_state.Job) -> bool:
    return job.checkpoint is not None and _has_absentee(job)


class MirrorsEntry(_OfMachines):
    name = "mirrors"
    edition = mirrors_state.EDITION
    terms = _MACHINES | {
        "suspicions": "cuts",
        "hangs": "rank_failures",
        "failed_votes": "failed_copies",
        "lost_replies": "lost_aborts",
    }
    random_bounds = _random(
        3, 4, crashes=2, restarts=3, suspicions=1, hangs=1, failed_votes=2, lost_replies=1, leaves=3, stalls=2
    )
    killers, mutations = mirrors_state.GUARDS, guards.MIRRORS
    examples, lockstep_examples, screened_examples = 20, 1, 19
    rare: ClassVar[Mapping[str, Bounds]] = {
        "look_in_folder": Bounds({"ranks": 2, "iterations": 6}, {"leaves": 6, "crashes": 6, "restarts": 6}),
        "rescue_held": Bounds({"ranks": 2, "iterations": 2}, {"stalls": 3, "crashes": 1}),
        **dict.fromkeys(("doubt_memory", "keep_rescued"), Bounds({"ranks": 2}, {"suspicions": 2, "crashes": 1})),
    }
    frequent = ("restarts", "lost_replies", UNBUDGETED)
    counted = (*Guarded.counted, "rejoins")
    slow_actions: ClassVar[Mapping[str, float]] = {"upload": 0.5, "admit": 0.3, "fetch": 0.3}
    windows: ClassVar[Mapping[str, tuple[Callable[[Any], object], ...]]] = {
        "crashes": (_has_failed_to_write, _has_absentee, _has_checkpoint_and_absentee, _folder_is_ahead),
        "leaves": (_has_committed,),
        "suspicions": (_has_committed,),
        "stalls": (_is_writing,),
    }
    course = Course(
        committed=lambda state: state.shared.ghost.last.tick if state.shared.ghost.last else 0,
        has_recovered=lambda state: state.shared.outcome in (mirrors_state.FINISH, mirrors_state.STOP),
    )

    def narrate(self, run: Trace) -> Narration:
        return mirrors.narrate(run)

    def rejoins(self, run: Trace) -> int:
        return sum(len({*after.shared.present} - {*before.shared.present}) for before, _, after in run.steps)

    def smaller(self, system: Any, spent: Mapping[str, int], *, same_size: bool) -> Iterator[System]:
        budgets = mirrors_state.Budgets
        faults = dict.fromkeys((budgets(), *(budgets(**{name: 1}) for name in spent), budgets(**spent)))
        sizes = range(min(system.ranks, 2), min(system.ranks, 3) + 1), range(1, min(system.ticks, 2) + 1)
        for ranks, ticks in [(system.ranks, system.ticks)] if same_size else product(*sizes):
            yield from (system._replace(ranks=ranks, ticks=ticks, budgets=each) for each in faults)


def _has_a_store(state: State) -> bool:
    job = state.shared
    term = job.ghost.chosen[-1]
    return bool(term == job.ghost.committed and term.crew and job.crew(term.host) == term.crew)


class FailoverEntry(_OfMachines):
    name = "failover"
    edition = failover_state.EDITION
    terms = _MACHINES | {"iterations": "ballots", "link_faults": "cuts", "hangs": "freezes"}
    random_bounds = _random(3, 12, crashes=1, hangs=2, link_faults=3, leaves=1, restarts=2)
    killers, mutations = failover_state.GUARDS, guards.FAILOVER
    examples, lockstep_examples = 8, 4
    rare: ClassVar[Mapping[str, Bounds]] = {
        "stay_to_vote": Bounds({"ranks": 2, "iterations": 3}, {"leaves": 1}),
        "take_over": Bounds({"ranks": 2, "iterations": 3}, {"crashes": 1, "link_faults": 1, "restarts": 1}),
    }
    frequent = ("restarts",)
    decides, stage = "terms", "term"
    course = Course(lambda state: state.shared.ghost.committed.generation, _has_a_store, warm_up=0)

    def narrate(self, run: Trace) -> Narration:
        return failover.narrate(run)

    def decided(self, run: Trace) -> Iterable[int]:
        return {each.number for each in run.states[-1].shared.ghost.chosen} - {0}
