"""Searches with Hypothesis for faults that make the user's code fail, and shrinks and saves the failing run."""

import contextlib
import math
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import hypothesis
from hypothesis import strategies as st

from coxless_model.cli.next_commands import argument, command_line, quoted
from coxless_model.hypothesis_machine import FIND
from coxless_model.runs.code_trace import CodeTrace, Fault
from coxless_model.testing.isolation import without_local_constants
from coxless_traces.simulation.own_code.job import Job
from coxless_traces.simulation.own_code.program import Program, Train, UncheckableCodeError
from coxless_traces.simulation.own_code.properties import Property
from coxless_traces.simulation.own_code.run import NOTICEABLE, Run
from coxless_traces.simulation.own_code.runner import Runner
from coxless_traces.simulation.own_code.tally import Tally

DOWN = 60_000
"""The longest time (ms) until a restart."""
BUDGET, UNLIMITED = 2_000, 20
"""The `budget` of a `Run` in the search, and after how many runs one has none."""
TWO_DIGITS = 9, 12
"""The iterations between which some runs have their faults: as text, 10 sorts before 9."""

Places = Sequence[tuple[int, int]]
"""Store calls, each as a rank and an index."""


class CodeFailure(AssertionError):
    """Raised by `check_code` when a run violates a property.

    The message lists the run's steps. `path` is the saved run, if it could be saved.
    """

    def __init__(self, trace: CodeTrace, path: Path, shared: Sequence[str] = ()) -> None:
        self.trace, lines = trace, [f"{trace.code} violates '{trace.broken}' in this run:\n", *trace.lines()]
        self.path: Path | None = path
        if (held := sum(each.milliseconds for each in trace.faults if each.kind != "crash") / 1000) >= NOTICEABLE:
            lines.append(
                f"It takes delays of {held:g} s in all. If your design rules that out, lower --max-delay (`max_delay`)."
            )
        if shared:
            lines.append(
                f"The ranks share the global variables of {', '.join(shared)} here. If those hold a rank's state, this "
                "failure may be false: check a top-level function of a file, with that source on PYTHONPATH."
            )
        try:
            trace.write(path)
            name, page = argument(str(path)), str(path.with_suffix(".html"))
            lines.append(f"\nTrace:       {quoted(str(path))}")
            lines.append(f"To draw:     {command_line(['picture', name, '-o', page])}")
            lines.append(f"To replay:   {command_line(['replay', name])}")
        except OSError as error:
            self.path = None
            lines.append(f"\n{path} cannot be written ({error.strerror}): name another place for the trace")
        super().__init__("\n".join(lines))


class _Over(BaseException):
    """Ends the search. Hypothesis would run the example again after an Exception."""


def _places(first: Run, begin: int, end: int) -> Places:
    """Return the calls that the ranks of the run `first` make after `begin` iterations, and before number `end`."""
    places = []
    for rank in first.ranks:
        marks = [0, *rank.marks]
        since, until = marks[max(0, min(begin, rank.entered))], marks[end] if end <= rank.entered else rank.calls
        places += [(rank.number, call) for call in range(since, until + 2)]
    return places


def _stages(first: Run, crashes: int, longest: int) -> Iterator[tuple[float, int, st.SearchStrategy[list[Fault]]]]:
    """Yield the stages of a search: the share of the runs at which each ends, its iterations, and its faults.

    The mildest faults come first, so that a failure is blamed on a crash or a long delay only if it takes one.
    """
    iterations, short = first.job.iterations, min(longest, round(NOTICEABLE * 1000) - 1)
    early, entered = _places(first, 0, iterations), max(each.entered for each in first.ranks)
    late = []
    if iterations < TWO_DIGITS[1] and entered > TWO_DIGITS[0]:
        late.append((TWO_DIGITS[1], [*_places(first, *TWO_DIGITS)] * 3 + [*early]))
    if first.returned and iterations <= entered:
        late.append((entered + 1, [*_places(first, entered - 2, entered + 1)]))
    scale = 1 - 0.12 * len(late)
    for share, bounds in ((0.2, (0, short)), (0.5, (crashes, short)), (0.7, (0, longest)), (1.0, (crashes, longest))):
        yield share * scale, iterations, _schedules(early, *bounds)
    for number, (count, places) in enumerate(late, start=1 - len(late)):
        if count > entered and first.job.store_in_rank_0 and longest and first.job.ranks > 1:
            # Each of the others is late for one of its last calls, which chance may miss in a short search.
            last = [(each.number, each.calls - back) for each in first.ranks[1:] for back in (1, 2, 3)]
            delays = [[Fault(*place, "delay", length)] for place in last for length in (short, longest)]
            yield 1 + 0.12 * (number - 0.3), count, st.sampled_from(delays)
        yield 1 + 0.12 * (number - 0.6), count, _schedules(places, 0, longest)
        yield 1 + 0.12 * number, count, _schedules(places, crashes, longest)


def _schedules(calls: Places, crashes: int, longest: int) -> st.SearchStrategy[list[Fault]]:
    """Lists of faults, whose delays add up to `longest` ms at most."""
    places = st.sampled_from(calls)

    def faults(kinds: Sequence[str], most: int) -> st.SearchStrategy[Fault]:
        # A few calls' worth of time reorders them. Timeouts are of any magnitude.
        lengths = [*range(1, 17), *(round(most ** (each / 24)) for each in range(1, 25)), *[most] * 8]
        parts = places, st.sampled_from(kinds), st.sampled_from(lengths)
        return st.builds(lambda place, kind, length: Fault(place[0], place[1], kind, length), *parts)

    def bounded(delays: list[Fault], ends: list[Fault]) -> list[Fault]:
        left, kept = longest, []
        for each in delays:
            kept.append(each._replace(milliseconds=min(each.milliseconds, left)))
            left -= kept[-1].milliseconds
        return [each for each in kept if each.milliseconds] + ends

    delays = st.lists(faults(("delay", "pause"), max(longest, 1)), min_size=int(not crashes), max_size=5)
    return st.builds(bounded, delays, st.lists(faults(("crash",), DOWN), min_size=min(crashes, 1), max_size=crashes))


def check_code(
    train: Train | str,
    *,
    ranks: int = 2,
    crashes: int = 0,
    restarts: int = 0,
    iterations: int = 3,
    max_delay: float = 60.0,
    properties: Sequence[Property] = (),
    max_examples: int = 1000,
    max_seconds: float = math.inf,
    seed: int = 0,
    output: str | os.PathLike[str] = ".",
    store_in_rank_0: bool = False,
    drops_late_ranks: bool = False,
) -> str:
    """Check your own code under delays, crashes and restarts, and return a text on what was checked.

    A run fails if it violates one of these built-in properties:

    - Agreement: all ranks yield the same participants for an iteration. No rank enters n+1 before each live participant
      has entered n. Without a list, all ranks are participants. A rank yields only iterations that it takes part in.
    - No iteration is skipped: a rank enters n+1 only if some rank has entered n.
    - No rank repeats or goes back. After a restart, it may enter its last iteration again.
    - Progress: after the last fault, no live rank times out, or enters no iteration for 15 minutes or 50,000 thread
      switches for each rank. Nor does it return early, in place of an exception.
    - No exception.

    After delays of 0.1 s in all, a timeout may excuse a rank that gives up. It excuses one that goes on without a late
    rank only with `drops_late_ranks`, or if the participants that it yields leave that rank out. An excused run is
    repeated with clocks and timeouts that stand still during its faults, and fails if the violation stays. It also
    fails if no longer wait would have ended a deadlock. Giving up is excused too after a restart that misses the end of
    the job, and after a crash that ends the store. Nothing excuses participants that differ or repeat, or an error such
    as `AssertionError` or `KeyError`.

    Args:
        train: A generator `train(store, rank, world_size)`, or "FILE.py:FUNCTION". It yields each iteration that it
            enters: the number, or the number and the participants.
        ranks: How many ranks run it.
        crashes: The most crashes in a run.
        restarts: How many of the crashes are followed by a restart. After any other, the survivors have to go on. A
            crashed rank is down for up to 60 s, whatever `max_delay` is.
        iterations: Faults are injected during this many iterations from the start. Some runs have them around
            iteration 10 instead, or at the end of code that returns within 20 more (200 with `store_in_rank_0`).
        max_delay: The most seconds by which the ranks of a run are held up, in all.
        properties: Functions that get a `History`, and fail an assertion or return False if it is wrong.
        max_examples: The most runs.
        max_seconds: Ends the search early. Shrinking may take as long again.
        seed: The random seed of the search.
        output: Where a failure is saved: a folder, or a file that ends in .json.
        store_in_rank_0: The store ends when rank 0 exits or crashes. That rank is then not restarted.
        drops_late_ranks: The code is meant to go on without a live rank after a timeout.

    Raises:
        CodeFailure: A run violates a property. It is shrunk and saved.
        UncheckableCodeError: The code raises without a fault, spins, is not deterministic or leaves the simulation. Or
            no run has checked one of the properties.
        ValueError: A bound is out of range.
    """
    __tracebackhide__ = True
    counts = {"ranks": ranks, "iterations": iterations, "max_examples": max_examples}
    for name, value in (counts | {"crashes": crashes, "restarts": restarts}).items():
        if type(value) is not int or value < (name in counts):
            raise ValueError(f"{name} is {value!r:.60}: give an integer of at least {int(name in counts)}")
    if restarts > crashes:
        raise ValueError(
            f"restarts is {restarts} and crashes {crashes}: only a crashed rank restarts, so raise crashes"
        )
    if ranks > 16 or not 0 <= max_delay <= 3600:
        raise ValueError(f"ranks is {ranks} and max_delay {max_delay}: give at most 16 ranks, and 0 to 3600 seconds")
    flags = bool(store_in_rank_0), bool(drops_late_ranks)
    runner = Runner(Job(Program(train), ranks, restarts, iterations, tuple(properties), *flags))
    with runner.installed():
        first = runner.without_faults()
        found = (
            first if first.violation else _search(runner, first, crashes, max_delay, max_examples, max_seconds, seed)
        )
        shared = runner.job.program.shared(first.callers)
    if isinstance(found, str):
        return found
    path, program = Path(output), runner.job.program
    if path.suffix.lower() != ".json" or path.is_dir():
        path /= f"{program.file.stem}-{program.function.strip('<>')}.trace.json"
    raise CodeFailure(found.trace(), path, shared)


def _search(runner: Runner, first: Run, crashes: int, delay: float, most: int, seconds: float, seed: int) -> Run | str:
    """Search for a failing run and return it shrunk. If none fails, return a summary of what was checked."""
    if not first.entries or not any(each.calls for each in first.ranks):
        lacks = "makes no call of the store that it is given" if first.entries else "yields no iteration"
        raise UncheckableCodeError(f"{runner.job.program.name} {lacks}, so there is nothing to check")
    run, began, tally = first, time.monotonic(), Tally(first, crashes, delay)

    def example(faults: list[Fault]) -> None:
        nonlocal run
        if tally.runs >= most * share or time.monotonic() - began > seconds * share:
            raise _Over
        run = runner.run(faults, budget=BUDGET if tally.runs % UNLIMITED else math.inf)
        tally.add(run)
        if run.out_of_patience:
            run = runner.confirmed(run)  # to shrink a long wait that ends well would take minutes
        if run.violation:
            small = runner.confirmed(runner.shrunk(run, time.monotonic() + seconds))
            run = small if small.violation else runner.confirmed(runner.run(run.struck))
        if run.violation:
            raise _Over

    settings = hypothesis.settings(FIND, max_examples=most, verbosity=hypothesis.Verbosity.quiet)
    for share, iterations, schedules in _stages(first, crashes, round(delay * 1000)):
        runner.job = runner.job._replace(iterations=iterations)
        test = hypothesis.given(schedules)(example)
        with contextlib.suppress(_Over), without_local_constants():
            hypothesis.seed(f"{seed} {share}")(settings(test))()
        if run.violation:
            return run
    return tally.verdict(most)


def under_the_faults_of(trace: CodeTrace, code: str) -> CodeTrace:
    """Run the function `code`, given as "FILE.py:NAME", under the faults of `trace`, and return the new trace.

    Raises UncheckableCodeError if the function cannot be loaded, spins or is not deterministic.
    """
    flags = trace.store_in_rank_0, trace.drops_late_ranks
    runner = Runner(Job(Program(code), trace.ranks, trace.restarts, trace.iterations, (), *flags))
    with runner.installed():
        first = runner.without_faults()
        return (runner.confirmed(runner.run(trace.faults)) if trace.faults else first).trace()
