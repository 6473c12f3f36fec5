"""Runs a job undisturbed, and then once for each fault."""

import os
import shutil
import sys
import tempfile
import warnings
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from coxless_traces.testkit.crew import Launch, What, check_crew, launched, loadable
from coxless_traces.testkit.differential import probe
from coxless_traces.testkit.differential.comparison import Comparison
from coxless_traces.testkit.differential.points import Point, Wanted, chosen, named
from coxless_traces.testkit.differential.probe import KINDS, Trial
from coxless_traces.testkit.differential.report import DIFFERENCES, Finding, report, tail
from coxless_traces.testkit.differential.values import Tolerance, differences
from coxless_traces.testkit.faults import Compared, CrewFailed
from coxless_traces.testkit.fork_server import ForkServer
from coxless_traces.testkit.machines import check_replicas
from coxless_traces.testkit.rank import Function, Job

RESTARTS = 3
"""How often a rank is started again."""
TIMEOUT = timedelta(minutes=1)


def run_differential(
    processes: ForkServer,
    ranks: int,
    what: What,
    *,
    points: Wanted = None,
    kinds: Sequence[str] = ("kill",),
    shard: tuple[int, int] = (0, 1),
    seed: int = 0,
    ignore: Sequence[str] = (),
    logs: Sequence[str] = (),
    min_ranks: int | None = None,
    rtol: float = 0.0,
    atol: float = 0.0,
    allow_failure: bool = False,
    replica_size: int | None = None,
    preload: Sequence[str] = (),
    timeout: timedelta = TIMEOUT,
) -> Compared:
    """Test that a job produces the same files and per-rank results with an injected fault as without.

    The fixture `differential` is this function, without the first argument. Each run begins in an empty directory.
    Files that `torch.load(weights_only=True)` reads are compared by value, and others by their bytes. A *point* is a
    place where a fault can be injected. From `coxless.join` on, each line of the script, or of the function's file, is
    one, in the main thread of a rank's first process.

    Returns the names of the runs that were made.

    Args:
        processes: Starts the processes.
        ranks: How many ranks the job has.
        what: What each of them does, as for `run_crew`.
        points: Where the faults strike. None: for each rank and each line, event or step, the first time, one in the
            middle, and the last. A number: so many of these, spread over the lines. "all": every time. Or a list of
            names, as a failure prints them.
        kinds: The faults, of which each is tried at each point: "kill", "sigterm", "error" (an exception; at lines
            only), and "kill_all" (the job needs a checkpoint).
        shard: `(i, n)` makes only the i-th of n parts of the runs, from 0.
        seed: The random seed for choosing the points.
        ignore: Glob patterns of files and folders that are not compared.
        logs: Glob patterns of files that are compared without their repeated lines.
        min_ranks: COXLESS_MIN_RANKS of the ranks. None: all, so that a fault does not change the participants.
        rtol: The relative tolerance for floating-point numbers in results and in files of `torch.save`.
        atol: The absolute tolerance. If both are 0, they are compared bit for bit.
        allow_failure: Whether a run with a fault may end with an exit code other than 0.
        replica_size: As for `run_crew`.
        preload: Modules that are imported once, as for `run_crew`.
        timeout: For each run.

    Raises:
        CrewFailed: The undisturbed job fails or is not deterministic. Or, after all runs: one differs, failed, hung,
            or did not come to its point.
        TypeError: Another process cannot load the function.
        ValueError: A bad argument, or a job that has no points.
    """
    __tracebackhide__ = True  # the report of the test begins at the line that called this
    check_crew(ranks, ())
    check_replicas(ranks, replica_size)
    kinds, ignore, logs = _listed(kinds), _listed(ignore), _listed(logs)
    comparison = Comparison(ignore, logs, Tolerance(rtol, atol))
    _check(ranks, kinds, shard, min_ranks, comparison.tolerance, timeout)
    job, file = _job(what)
    given = named(points, ranks, file.name)
    with tempfile.TemporaryDirectory(prefix="coxless-differential-") as folder:
        least = min_ranks or ranks
        processes = processes.preloading(preload)
        runner = _Runner(processes, ranks, replica_size, job, file, Path(folder), least, timeout, comparison)
        usual = runner.undisturbed()
        if not comparison.has_files(usual.files) and all(result is None for result in usual.results):
            told = "leaves no file and returns nothing, so only its exit code is tested: save or return its result"
            warnings.warn(f"{file.name} {told}", stacklevel=2)
        passed = [point for point in usual.passed if any(Trial(point, kind).is_possible for kind in kinds)]
        trials = _trials(given or chosen(passed, points, seed), kinds, file)[shard[0] :: shard[1]]
        findings, compared = _try(runner, trials, usual, allow_failure=allow_failure)
    if findings:
        options: dict[str, object] = {"ignore": ignore, "logs": logs, "min_ranks": min_ranks, "rtol": rtol}
        options |= {"atol": atol, "allow_failure": allow_failure, "preload": preload}
        options |= {"replica_size": replica_size, "timeout": timeout != TIMEOUT and timeout}
        others = "".join(f", {name}={value!r}" for name, value in options.items() if value)
        raise CrewFailed(report(findings, len(trials), file, f"{ranks}, {_as_argument(what, job)}", others))
    if compared.missed:
        warnings.warn(f"not tested, since the race went otherwise: {', '.join(compared.missed)}", stacklevel=2)
    return compared


def _listed(words: str | Sequence[str]) -> list[str]:
    return [words] if isinstance(words, str) else list(dict.fromkeys(map(str, words)))


def _check(
    ranks: int,
    kinds: Sequence[str],
    shard: tuple[int, int],
    min_ranks: int | None,
    tolerance: Tolerance,
    timeout: timedelta,
) -> None:
    if not kinds or not set(kinds) <= set(KINDS):
        raise ValueError(f"kinds is {kinds!r}: expected one or more of {', '.join(KINDS)}")
    if not (isinstance(shard, tuple | list) and list(map(type, shard)) == [int, int] and 0 <= shard[0] < shard[1]):
        raise ValueError(f"shard is {shard!r}: expected (i, n) with i from 0 to n - 1")
    if min_ranks is not None and min_ranks not in range(1, ranks + 1):
        raise ValueError(f"min_ranks is {min_ranks!r}: expected 1 to {ranks}")
    if not all(each >= 0 for each in tolerance):
        raise ValueError(f"rtol is {tolerance.rtol} and atol is {tolerance.atol}: both have to be 0 or more")
    if not isinstance(timeout, timedelta) or timeout <= timedelta(0):
        raise ValueError(f"timeout is {timeout!r}: expected a timedelta above 0")


def _job(what: What) -> tuple[Job, Path]:
    """The job as it can run in any directory, and the file whose lines are points."""
    loaded, path = loadable(what), tuple(map(os.path.abspath, sys.path))
    if not isinstance(loaded, Function):
        script = os.path.abspath(loaded[0])
        return Job((script, *loaded[1:]), path), Path(script)
    if loaded.file is None:
        raise ValueError(f"{what!r} is not defined in a file, and so it has no lines")
    return Job(loaded, path), Path(loaded.file)


def _as_argument(what: object, job: Job) -> str:
    if not isinstance(job.what, Function):
        return repr(job.what[0] if len(job.what) == 1 else list(job.what))
    if isinstance(what, partial):
        given = [*map(repr, what.args), *(f"{name}={value!r}" for name, value in what.keywords.items())]
        return f"partial({', '.join([_as_argument(what.func, job), *given])})"
    return getattr(what, "__qualname__", repr(what))


def _trials(points: Sequence[Point], kinds: Sequence[str], file: Path) -> list[Trial]:
    if not points:
        raise ValueError(f"{file.name} has no points: they begin where it joins a crew")
    # By kind first: otherwise each of n shards would get only one of n kinds.
    trials = [trial for kind in kinds for point in points if (trial := Trial(point, kind)).is_possible]
    if not trials:
        raise ValueError(f"the fault {kinds[0]!r} strikes only at lines, and {points[0]} is none")
    return trials


class _Run(NamedTuple):
    """What a run has left."""

    files: Path
    results: tuple[Any, ...]
    output: list[str]
    stopped: str
    """Why the test has ended it; empty if it ended by itself."""
    failure: str
    """Why its exit code is not 0; empty if it is."""
    struck: bool
    passed: list[Point]
    """Only of an undisturbed run."""


class _Runner(NamedTuple):
    processes: ForkServer
    ranks: int
    replica_size: int | None
    job: Job
    file: Path
    folder: Path
    min_ranks: int
    timeout: timedelta
    comparison: Comparison

    def undisturbed(self) -> _Run:
        """Run twice. Its points are those that both runs have passed."""
        __tracebackhide__ = True
        runs = []
        for name in ("usual", "other"):
            runs.append(run := self.run(None, name))
            if wrong := run.stopped or run.failure:
                raise CrewFailed(f"the job fails without any fault: {wrong}{tail(run.output)}")
        usual, other = runs
        if found := self.differences(other, usual):
            raise CrewFailed(
                f"{self.file.name} is not deterministic: two undisturbed runs differ in {'; '.join(found)}"
            )
        return usual._replace(passed=list(filter(set(other.passed).__contains__, usual.passed)))

    def run(self, trial: Trial | None, name: str = "other") -> _Run:
        """Run once. Its files stay under this name, until another run has it."""
        cwd = self.folder / "cwd"  # the same path in each run, since a job may write it into its files
        cwd.mkdir()
        output: list[str] = []
        environment = {"COXLESS_MIN_RANKS": str(self.min_ranks), "PWD": str(cwd)}
        launch = Launch(RESTARTS, supervised=trial is not None, environment=environment, cwd=cwd, say=output.append)
        launch = launch._replace(replica_size=self.replica_size)
        job = self.job._replace(prepare=partial(probe.prepare, str(self.file), trial), ends_quickly=True)
        with launched(self.processes, self.ranks, job, launch) as ranks:
            due = trial is not None and trial.kind == "kill_all"

            def kill_all_when_due() -> None:
                nonlocal due
                if due and probe.has_struck(ranks.folder):
                    due = False
                    ranks.kill_all()

            stopped = ranks.run(self.timeout.total_seconds(), kill_all_when_due)
            noted = () if trial or stopped else range(self.ranks)
            passed = [point for rank in noted for point in probe.passed(ranks.folder, rank)]
            shutil.rmtree(self.folder / name, ignore_errors=True)
            files, struck = cwd.rename(self.folder / name), probe.has_struck(ranks.folder)
            return _Run(files, ranks.ended().results, output, stopped, ranks.failure(), struck, passed)

    def differences(self, run: _Run, usual: _Run) -> list[str]:
        """The first ones, in words."""
        results = (
            differences(f"the result of rank {rank}", got, expected, self.comparison.tolerance)
            for rank, (got, expected) in enumerate(zip(run.results, usual.results, strict=True))
        )
        return list(islice(chain(self.comparison.of_folders(run.files, usual.files), *results), DIFFERENCES))


def _try(
    runner: _Runner, trials: Sequence[Trial], usual: _Run, *, allow_failure: bool
) -> tuple[list[Finding], Compared]:
    findings, tried, loud, missed = [], [], [], []
    for trial in trials:
        run = runner.run(trial)
        if run.stopped:
            wrong = [f"the job hangs: {run.stopped}"]
        elif run.failure and run.struck and allow_failure:
            wrong = []
            loud.append(str(trial))
        elif run.failure:
            wrong = [f"the job fails: {run.failure}"]
        else:
            wrong = runner.differences(run, usual)
        if run.struck:
            tried.append(str(trial))
        elif trial.point.races:
            missed.append(str(trial))
        else:
            wrong.insert(0, "the fault did not strike: the rank did not come to this point")
        if wrong:
            findings.append(Finding(trial, wrong, run.output))
    return findings, Compared(tuple(tried), tuple(loud), tuple(missed))
