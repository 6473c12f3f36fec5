"""Searches with Hypothesis for faults that make the user's code fail, and shrinks and saves the failing run."""

import contextlib
import gc
import io
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest.mock import patch

import hypothesis
from hypothesis import strategies as st

from coxless_model.cli.next_commands import argument, command_line, quoted
from coxless_model.hypothesis_machine import FIND
from coxless_model.runs.code_trace import CodeTrace, Fault
from coxless_model.testing.isolation import without_local_constants
from coxless_traces.simulation.machine.scheduler import Killed
from coxless_traces.simulation.own_code.interception import intercepted
from coxless_traces.simulation.own_code.program import Program, Train, UncheckableCodeError
from coxless_traces.simulation.own_code.properties import Property
from coxless_traces.simulation.own_code.run import NOTICEABLE, Job, Run
from coxless_traces.simulation.own_code.store import Client, prefixes_in_python

SPINS = 3.0
"""The CPU time (s) without a store call or a sleep after which the code counts as an endless loop."""
DOWN = 60_000
"""The longest time (ms) until a restart."""
QUICK, THOROUGH = 1_000, 50_000
"""The `patience` of a `Run`: at first, and to confirm that a rank hangs."""
BUDGET, UNLIMITED = 2_000, 20
"""The `budget` of a `Run` in the search, and after how many runs one has none."""


class CodeFailure(AssertionError):
    """Raised by `check_code` when a run violates a property.

    The message lists the run's steps. `path` is the saved run, if it could be saved.
    """

    def __init__(self, trace: CodeTrace, path: Path) -> None:
        self.trace, lines = trace, [f"{trace.code} violates '{trace.broken}' in this run:\n", *trace.lines()]
        self.path: Path | None = path
        if (held := sum(each.milliseconds for each in trace.faults if each.kind != "crash") / 1000) >= NOTICEABLE:
            lines.append(
                f"It takes delays of {held:g} s in all. If your design rules that out, lower --max-delay (`max_delay`)."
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


class Runner:
    """Runs a job under different faults. Use it inside `with runner.installed()`."""

    def __init__(self, job: Job) -> None:
        self.job, self.patience = job, QUICK
        self._latest: Run | None = None
        self._seen: object = None

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Patch the real process for the simulation during the block."""

        def report(unraisable: "sys.UnraisableHookArgs") -> None:
            if not isinstance(unraisable.exc_value, Killed):
                hook(unraisable)

        hook = sys.unraisablehook
        with contextlib.ExitStack() as stack:
            stack.enter_context(patch.object(sys, "unraisablehook", report))
            stack.callback(gc.collect, 1)
            stack.enter_context(self.job.program.importable())
            stack.enter_context(intercepted(self.job.program.owns))
            stack.enter_context(prefixes_in_python())
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable()
            if threading.current_thread() is threading.main_thread():
                stack.callback(signal.signal, signal.SIGVTALRM, signal.signal(signal.SIGVTALRM, self._end_a_spin))
                stack.callback(signal.setitimer, signal.ITIMER_VIRTUAL, 0)
                signal.setitimer(signal.ITIMER_VIRTUAL, SPINS, SPINS)
            yield

    def _end_a_spin(self, *_: object) -> None:
        run = self._latest
        before, self._seen = self._seen, run and run.computer.current and (run, run.computer.turns)
        if run and self._seen and before == self._seen:
            run.refuse(f"has computed for {SPINS:g} s without a store call or a sleep. Put a sleep into this loop")

    def run(self, faults: Sequence[Fault], patience: int = 0, budget: float = math.inf) -> Run:
        self._latest = Run(self.job, faults, Client, patience or self.patience, budget)
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            return self._latest.go()

    def confirmed(self, run: Run) -> Run:
        """Repeat a run to check that it is deterministic, and return the run to report.

        A rank that seems to hang gets the `THOROUGH` patience first.
        """
        again = self.run(run.struck)
        if again.events != run.events:
            pairs = zip([*run.events, None], [*again.events, None], strict=False)
            differing = next(pair for pair in pairs if pair[0] != pair[1])
            first, then = (f"{each.said} at {each.time} s" if each else "nothing" for each in differing)
            where = next((each.where for each in differing if each and each.where), self.job.program.name)
            raise UncheckableCodeError(
                f"{where}: the code is not deterministic. With the same schedule it did {first}, and then {then}. "
                "Let it depend on no file, address of an object, or state that outlasts a run"
            )
        if run.violation and run.out_of_patience and self.patience < THOROUGH:
            exact = self.run(run.struck, THOROUGH)
            if exact.violation is None or exact.violation.broken != run.violation.broken:
                self.patience = min(exact.computer.turns, THOROUGH)
                return exact
            run.violation = exact.violation
        return run

    def shrunk(self, run: Run, until: float) -> Run:
        """Return the failing run with the fewest, shortest and earliest faults that violates the same property.

        The search ends at `until`, on the real time.monotonic(). If it finds no simpler run, it returns `run`.
        """
        assert run.violation is not None
        broken, tried = run.violation.broken, set()
        candidates = _simpler(run.struck, self.job.ranks)
        while time.monotonic() <= until and (faults := next(candidates, None)) is not None:
            if faults not in tried and (other := self.run(faults)).violation and other.violation.broken == broken:
                run, candidates = other, _simpler(other.struck, self.job.ranks)
            tried.add(faults)
        return run


def _simpler(faults: Sequence[Fault], ranks: int) -> Iterator[tuple[Fault, ...]]:
    yield from ((*faults[:index], *faults[index + 1 :]) for index in range(len(faults)))
    if len(faults) > 1:
        for each in faults:  # the others may only have moved it to the right place
            for call in range(each.call + 4):
                yield from ((each._replace(rank=rank, call=call),) for rank in range(ranks))
        # All earlier by the same number of calls, as if an iteration was left out.
        for shift in range(min(each.call for each in faults), 0, -1):
            yield tuple(each._replace(call=each.call - shift) for each in faults)
    for index, fault in enumerate(faults):
        length = fault.milliseconds
        lengths = (1, length // 10, length // 2, length * 4 // 5, length * 19 // 20)
        others = [fault._replace(milliseconds=each) for each in lengths if 0 < each < length]
        others += [fault._replace(kind="delay")] * (fault.kind == "pause")
        others += [fault._replace(call=each) for each in range(fault.call)]
        yield from ((*faults[:index], each, *faults[index + 1 :]) for each in others)


def _schedules(calls: Sequence[int], crashes: int, longest: int) -> st.SearchStrategy[list[Fault]]:
    """Lists of faults, whose delays add up to `longest` ms at most."""
    places = st.sampled_from([(rank, call) for rank, count in enumerate(calls) for call in range(count + 2)])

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
) -> str:
    """Check your own code under delays, crashes and restarts, and return a sentence on what was tried.

    A run fails if it violates one of these built-in properties:

    - Agreement: all ranks yield the same participants for an iteration. No rank enters n+1 before each live participant
      has entered n. Without a list, all ranks are participants.
    - No iteration is skipped: a rank enters n+1 only if some rank has entered n.
    - No rank repeats or goes back. After a restart, it may enter its last iteration again.
    - Progress: after the last fault, no live rank times out, or enters no iteration for 15 minutes or 50,000 thread
      switches for each rank.
    - No exception. A rank may give up after a long delay or after missing the end of the job, but not with an error
      such as `AssertionError` or `KeyError`.

    Delays of 0.1 s in all can expire a timeout, if the code uses time. From then on a rank may run ahead of the others,
    since it may have taken them for dead. Participants are still compared, so yield them for a stricter check. To
    forbid running ahead, add a property on `History.entries`.

    Args:
        train: A generator `train(store, rank, world_size)`, or "FILE.py:FUNCTION". It yields each iteration that it
            enters: the number, or the number and the participants.
        ranks: How many ranks run it.
        crashes: The most crashes in a run.
        restarts: How many of the crashes are followed by a restart. After any other, the survivors have to go on.
        iterations: Faults are injected during this many iterations from the start.
        max_delay: The most seconds by which the ranks of a run are held up, in all.
        properties: Functions that get a `History`, and fail an assertion or return False if it is wrong.
        max_examples: The most runs.
        max_seconds: Ends the search early. Shrinking may take as long again.
        seed: The random seed of the search.
        output: Where a failure is saved: a folder, or a file that ends in .json.

    Raises:
        CodeFailure: A run violates a property. It is shrunk and saved.
        UncheckableCodeError: The code raises without a fault, spins, is not deterministic or leaves the simulation.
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
    runner = Runner(Job(Program(train), ranks, restarts, iterations, tuple(properties)))
    with runner.installed():
        found = _search(runner, crashes, round(max_delay * 1000), max_examples, max_seconds, seed)
    if isinstance(found, str):
        return found
    path, program = Path(output), runner.job.program
    if path.suffix.lower() != ".json" or path.is_dir():
        path /= f"{program.file.stem}-{program.function.strip('<>')}.trace.json"
    raise CodeFailure(found.trace(), path)


def _search(runner: Runner, crashes: int, longest: int, most: int, seconds: float, seed: int) -> Run | str:
    """Search for a failing run and return it shrunk. If none fails, return a summary of what was tried."""
    run = first = runner.confirmed(runner.run(()))
    if first.violation:
        return first
    if not first.entries or not any(first.calls):
        lacks = "makes no call of the store that it is given" if first.entries else "yields no iteration"
        raise UncheckableCodeError(f"{runner.job.program.name} {lacks}, so there is nothing to check")
    began = time.monotonic()
    gave_up, shortened = [first.gave_up], [False]  # for each run

    def example(faults: list[Fault]) -> None:
        nonlocal run
        if len(gave_up) >= most * share or time.monotonic() - began > seconds * share:
            raise _Over
        run = runner.run(faults, budget=BUDGET if len(gave_up) % UNLIMITED else math.inf)
        gave_up.append(run.gave_up)
        shortened.append(run.over_budget)
        if run.out_of_patience:
            run = runner.confirmed(run)  # to shrink a long wait that ends well would take minutes
        if run.violation:
            small = runner.confirmed(runner.shrunk(run, time.monotonic() + seconds))
            run = small if small.violation else runner.confirmed(runner.run(run.struck))
        if run.violation:
            raise _Over

    # The mildest faults come first, so that a failure is blamed on a crash or a long delay only if it takes one.
    short = min(longest, round(NOTICEABLE * 1000) - 1)
    settings = hypothesis.settings(FIND, max_examples=most, verbosity=hypothesis.Verbosity.quiet)
    for share, bounds in ((0.2, (0, short)), (0.5, (crashes, short)), (0.7, (0, longest)), (1.0, (crashes, longest))):
        test = hypothesis.given(_schedules(first.calls, *bounds))(example)
        with contextlib.suppress(_Over), without_local_constants():
            hypothesis.seed(f"{seed} {share}")(settings(test))()
        if run.violation:
            return run
    verdict = f"None of {len(gave_up)} runs failed, which is no proof."
    if any(shortened):
        verdict += (
            f"\nIn {sum(shortened)} of them the code polled so often that a delay or a downtime was cut short. "
            "Those say nothing about longer ones."
        )
    if errors := [each for each in gave_up if each]:
        verdict += f"\nIn {len(errors)} of them a long delay or a crash made a rank give up, as with {errors[0]}."
    return verdict


def under_the_faults_of(trace: CodeTrace, code: str) -> CodeTrace:
    """Run the function `code`, given as "FILE.py:NAME", under the faults of `trace`, and return the new trace.

    Raises UncheckableCodeError if the function cannot be loaded, spins or is not deterministic.
    """
    runner = Runner(Job(Program(code), trace.ranks, trace.restarts, trace.iterations))
    with runner.installed():
        return runner.confirmed(runner.run(trace.faults)).trace()
