"""Chooses the steps of a random run in bursts, in which a few processes run alone, to provoke races.

A uniform choice among the enabled steps finds little: it spends every fault before the first decision, and then lets
the ranks poll each other. Most bugs of the protocol need the opposite. One process runs alone for long, a fault strikes
late, and another process is preempted just after it has read or written the register.
"""

from collections.abc import Callable, Collection, Sequence
from enum import Enum, auto
from random import Random

from coxless_model.checker.system import Action, System
from coxless_model.registry.entry import UNBUDGETED
from coxless_model.registry.lookup import entry_of
from coxless_model.spec.environment import Hardened
from coxless_model.spec.store import REGISTER
from coxless_model.testing.run import Option, Run, budgets

CALM_STARTS = 0.25
"""The share of the runs that first go on undisturbed to a random iteration, so that faults also strike late."""
LONGEST_BURST = 40
PREEMPTIONS = ((0.0, 0.3), (0.2, 0.5), (0.4, 0.8))
"""Pairs of chances that a burst ends: after any step, and after an operation on the key of the latest decision."""
AIMED, AIMED_URGENCY = 0.4, 0.2
"""The share of runs that delay a fault until a window (a critical model phase), and its chance per step there."""
PATIENT, EAGER_CLEAN_UP, LATE_CLEAN_UP = 0.3, 0.5, 0.3
"""The shares of the bursts in which timeouts come last, deletions come first, and deletions come last."""


class Pace(Enum):
    """How a random run schedules processes: one at a time, one at a time while starving one, or all interleaved."""

    TURNS = auto()
    """Each burst runs one process, chosen at random."""
    STALL = auto()
    """Each burst runs one process, and one fixed process gets no turn while another can run."""
    MIXED = auto()
    """Each burst interleaves all processes."""


def fault_kinds(system: System) -> tuple[str, ...]:
    """Return the names of the kinds of fault that the model allows, such as "crashes"."""
    kinds = tuple(name for name, most in budgets(system.initial()).items() if most)
    return (*kinds, UNBUDGETED) if not isinstance(system, Hardened) or system.gray else kinds


class Walk:
    """A random run that visits no state twice, so that it cannot spend its steps in a polling loop."""

    def __init__(self, run: Run, chance: Random) -> None:
        self.run = run
        self._chance = chance
        self._visited = {run.state}
        self._stuck = False
        self._pending: set[str] = set()
        model = entry_of(run.system)
        self.kinds = fault_kinds(run.system)
        self._urgency = {kind: chance.choice(model.urgencies(kind)) for kind in self.kinds}
        self._slow = {name for name, share in model.slow_actions.items() if chance.random() < share}
        self._windows = {kind: chance.choice(some) for kind, some in model.windows.items() if chance.random() < AIMED}
        if isinstance(run.system, Hardened) and chance.random() < CALM_STARTS:
            self._start_calmly(chance.randrange(run.system.setting.iterations))

    @property
    def over(self) -> bool:
        return self._stuck or self.run.failure is not None

    def bursts(self, pace: Pace, faults: Sequence[str | None]) -> None:
        """Extend the random run by one burst, a short series of random steps, for each item of `faults`.

        An item is a kind of fault to inject, or None for no new fault. The fault happens at a random step of that burst
        or a later one, if it becomes possible. `pace` selects which processes run in a burst.
        """
        stalled = None
        for fault in faults:
            if self.over:
                return
            if fault is not None:
                self._pending.add(fault)
            processes = sorted({_process(each.action) for each in self._options()})
            if not processes:  # a standstill, which only a fault or a timeout ends
                options = self._options(self._pending) or self._options(self._urgency)
                self._stuck = not options
                if options:
                    self._take(options, self._chance)
                continue
            if pace is Pace.STALL:
                stalled = stalled or self._chance.choice(processes)
                processes = [each for each in processes if each != stalled] or processes
            if pace is not Pace.MIXED:
                processes = [self._chance.choice(processes)]
            self._burst(processes)

    def _burst(self, processes: Sequence[tuple[int, bool]]) -> None:
        chance = self._chance
        preferences = self._preferences(chance)
        anywhere, at_register = chance.choice(PREEMPTIONS)
        for _ in range(LONGEST_BURST):
            offered = self._options([kind for kind in sorted(self._pending) if chance.random() < self._risk(kind)])
            options = [each for each in offered if _process(each.action) in processes]
            for preferred in preferences:
                options = [each for each in options if preferred(each.action)] or options
            options = [each for each in offered if _kind(each)] or options
            if not options:
                return
            op = self._take(options, chance).op
            if chance.random() < (at_register if op and op[1] == REGISTER else anywhere):
                return

    def _risk(self, kind: str) -> float:
        """The chance that a pending fault of this kind strikes in the next step."""
        if kind not in self._windows:
            return self._urgency[kind]
        return AIMED_URGENCY if self._windows[kind](self.run.state.shared) else 0.0

    def _start_calmly(self, iterations: int) -> None:
        """Run without faults until the ranks have agreed on `iterations` iterations. Waits time out only if needed."""
        chance = Random(0)  # the same steps each time, which the run has cached
        while self.run.state.shared.ghost.decided < iterations:
            options = self._options()
            if not options:
                return
            self._take([each for each in options if _is_patient(each.action)] or options, chance)

    def _options(self, faults: Collection[str] = ()) -> list[Option]:
        """Return the next steps that lead to an unvisited state: the fault-free ones, and faults of these kinds."""
        left = budgets(self.run.state) if faults else {}
        offered = self.run.options([kind for kind in faults if left.get(kind)])
        options = [each for each in offered if _kind(each) in ("", *faults) and each.after not in self._visited]
        return [each for each in options if each.action.name not in self._slow] or options

    def _preferences(self, chance: Random) -> list[Callable[[Action], bool]]:
        preferences: list[Callable[[Action], bool]] = [_is_patient] if chance.random() < PATIENT else []
        clean_up = chance.random()
        if clean_up < EAGER_CLEAN_UP + LATE_CLEAN_UP:
            preferences.append(lambda action: (action.name == "clean_up") == (clean_up < EAGER_CLEAN_UP))
        return preferences

    def _take(self, options: Sequence[Option], chance: Random) -> Action:
        """Extend the run by a random one of the possible steps in `options`, and return that step's action.

        A process is drawn first and then one of its steps, so that a process with many possible steps is not favoured.
        """
        process = chance.choice(sorted({_process(each.action) for each in options}))
        taken = chance.choice([each for each in options if _process(each.action) == process])
        self.run.take(taken)
        self._pending.discard(_kind(taken))
        self._visited.add(taken.after)
        return taken.action


def _kind(option: Option) -> str:
    """Return the kind of fault that a step injects, or an empty string if it is no fault."""
    return option.budget or (UNBUDGETED if option.fault else "")


def _process(action: Action) -> tuple[int, bool]:
    return action.rank, "second process" in action.note


def _is_patient(action: Action) -> bool:
    return "patience ran out" not in action.note
