"""What a run is given, and what it keeps of each rank."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from coxless_traces.simulation.machine.scheduler import Process
from coxless_traces.simulation.own_code.program import Program
from coxless_traces.simulation.own_code.properties import Property


class Job(NamedTuple):
    """The program, bounds and properties that all runs of a search share."""

    program: Program
    ranks: int
    restarts: int
    iterations: int
    properties: Sequence[Property] = ()
    store_in_rank_0: bool = False
    drops_late_ranks: bool = False


class Trial(NamedTuple):
    """How a run is changed to test an excuse."""

    denied: Collection[str] = ()
    """The excuses that do not count."""
    hides_time: bool = False
    """Whether it is a control run, as `timing.py` describes it."""
    endless: Collection[tuple[int, int]] = ()
    """The timeouts of the store that do not expire, each as a rank and its count of timeouts."""


USUAL = Trial()


@dataclass
class Rank:
    number: int
    process: Process = field(init=False)
    restarts: int = 0
    calls: int = 0
    repeats: Counter[object] = field(default_factory=Counter)
    entered: int = 0
    goal: int = 0
    entered_anew: int = 0
    """The number of iterations that the rank has entered since its last start."""
    marks: list[int] = field(default_factory=list)
    """The number of its calls before each of its iterations."""
    held: float = 0.0
    crashed: bool = False
    timeouts: int = 0
    timed_out: float | None = None
    """When a wait of it last timed out, if that was after its last iteration."""
    since: tuple[float, int] = (0.0, 0)
    """The time and the turn of its last iteration, or of the end of the last fault."""
