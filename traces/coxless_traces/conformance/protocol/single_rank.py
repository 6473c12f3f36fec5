"""The searches of `coxless hypothesis` with one rank of the library: rare replies of the store, and drawn calls.

Their runs are no runs of the model's job, so a difference is saved in a format of its own.

Format:
    A difference that `coxless hypothesis` finds with one rank is saved as plain JSON, with the `format`
    `coxless one-rank trace 1`. It has the `replies` of the store to that rank, or the `calls` of its `Crew`.
    Only `coxless replay` opens it.
"""

import json
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import hypothesis
from hypothesis import HealthCheck, Phase, Verbosity, given, settings
from hypothesis import strategies as st

from coxless_model.cli.next_commands import argument, command_line, quoted
from coxless_model.cli.trace_files import names_a_file
from coxless_model.hypothesis_machine import Watch
from coxless_model.runs import files
from coxless_model.runs.itf import OF_ONE_RANK
from coxless_model.testing.counterexamples import CounterexampleError, not_saved
from coxless_model.testing.isolation import without_local_constants
from coxless_traces.conformance.protocol import calls, replies
from coxless_traces.conformance.protocol.words import Compared
from coxless_traces.conformance.targets import Target

WALKS, PROGRAMS = 1000, 100


class _Stop(BaseException):
    """Ends the search. Hypothesis would take an Exception for a failure of the example."""


def compare_replies_and_calls(target: Target, seed: int, watch: Watch, output: Path) -> None:
    """Run both searches, until `watch` is over.

    Raises:
        CounterexampleError: The library differs. The run is shrunk, and saved in `output`.
    """
    for inputs, compare, most, options in (
        (replies.walks(), replies.compare_drawn, WALKS, ()),
        (calls.programs(), lambda each: calls.compare(target, each), PROGRAMS, ("--target", target.name)),
    ):
        if found := _search(inputs, compare, most, seed, watch):
            raise _counterexample(found, output, options)


@without_local_constants()
def _search(
    inputs: st.SearchStrategy[Any], compare: Callable[[Any], Compared], most: int, seed: int, watch: Watch
) -> Compared | None:
    """Return the shortest run that was seen to differ, if any."""
    found: list[Compared] = []
    errors: list[Exception] = []

    @hypothesis.seed(seed)
    @settings(
        max_examples=most,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink),
        report_multiple_bugs=False,
        suppress_health_check=tuple(HealthCheck),
        verbosity=Verbosity.quiet,
    )
    @given(inputs)
    def agrees(each: Any) -> None:
        if watch.is_over():
            raise _Stop
        try:
            compared = compare(each)
        except Exception as error:  # noqa: BLE001  (such as a store that has died, which Hypothesis would call flaky)
            errors.append(error)
            raise _Stop from None
        if compared.differences:
            found.append(compared)
            raise CounterexampleError("")

    try:
        agrees()
    except Exception, _Stop:
        if not (found or errors or watch.is_over()):
            raise
    if errors and not found:
        raise errors[0]
    return min(found, key=lambda each: len(each.steps), default=None)


def _counterexample(found: Compared, output: Path, options: tuple[str, ...]) -> CounterexampleError:
    path = output if names_a_file(output) else output / "counterexample-one-rank.json"
    lines = [*told(found)]
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"format": OF_ONE_RANK, **found.stored()}) + "\n", encoding="utf-8")
    except OSError as error:
        return CounterexampleError("\n".join([*lines, not_saved(output, error)]), steps=len(found.steps))
    lines.append(f"{'Trace:':12} {quoted(str(path))}")
    lines.append(f"{'To replay:':12} {command_line(['replay', *options, argument(str(path))])}")
    return CounterexampleError("\n".join(lines), steps=len(found.steps), path=path)


def told(run: Compared, *, quiet: bool = False) -> Iterator[str]:
    """Yield the lines of a report: the verdict with its step, and unless `quiet` the steps that have led there."""
    count = len(run.steps)
    if run.differences:
        yield f"the library differs from its reference in step {count}, {run.steps[-1]}"
        yield from run.differences
    if not quiet:
        yield f"{run.about}:"
        yield from (f"{number:4}  {each}" for number, each in enumerate(run.steps, start=1))
    if not run.differences:
        yield f"{count} steps, no difference"


def replayed(path: str, store: Callable[[], Target]) -> Compared | None:
    """Repeat the run in this file on the library; None if it is no trace of one rank. Raises ValueError if damaged."""
    try:
        text = files.read_text(Path(path)) if os.path.isfile(path) else ""
        whole: Mapping[str, Any] = files.parse(text) if f'"{OF_ONE_RANK}"' in text else {}
    except files.Unreadable:
        return None  # the reader of the other traces says why
    if not isinstance(whole, dict) or whole.get("format") != OF_ONE_RANK:
        return None
    try:
        run = calls.loaded(whole) if "calls" in whole else replies.loaded(whole)
    except (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
        why = f"{type(error).__name__}: {error!s:.200}"
        raise ValueError(f"{path} is a damaged trace ({why}): save it again with `coxless hypothesis`") from None
    return replies.compare(run) if isinstance(run, replies.Walked) else calls.compare(store(), run)
