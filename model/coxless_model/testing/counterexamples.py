"""Saves a failure as a trace, and reports it with its steps and the commands that open it."""

import os
import re
from pathlib import Path

from coxless_model.checker.system import System
from coxless_model.cli.next_commands import next_commands, quoted, why_undrawable
from coxless_model.cli.trace_files import names_a_file
from coxless_model.pictures.scene import scene_of
from coxless_model.pictures.svg import svg
from coxless_model.registry.causes import explanation
from coxless_model.registry.listing import listing
from coxless_model.registry.lookup import entry_of
from coxless_model.registry.titles import violated
from coxless_model.runs import claims, files, itf
from coxless_model.testing.run import Failure

Folder = str | os.PathLike[str]
SHOWN = 40
"""The error message lists at most this many steps, from the end of the run."""


class CounterexampleError(AssertionError):
    """Raised when a run of the model violates a property, or when the real library behaves differently from the model.

    Attributes:
        property: The name of the violated property; empty if the library differs.
        steps: The length of the run.
        path: The saved trace, or None if nothing could be written. If the user has changed a protocol step with
            `variants`, it is an SVG picture, since a trace cannot hold the user's code.
    """

    def __init__(self, message: str, property: str = "", steps: int = 0, path: Path | None = None) -> None:
        super().__init__(message)
        self.property = property
        self.steps = steps
        self.path = path


def folder_named(output: Folder) -> Path:
    """Convert the argument `output` to a Path. Raises TypeError if it is no path, so call it before a long search."""
    if not isinstance(output, str | os.PathLike):
        raise TypeError(f"output is {output!r:.60}: give the path of a folder")
    return Path(output)


def why_unreadable(path: Path) -> str:
    """Return a message if the trace file is too large for the commands to open, else an empty string."""
    if (size := path.stat().st_size) <= files.MOST_BYTES:
        return ""
    limit = f"{files.MOST_BYTES >> 20} MiB"
    return f"{quoted(str(path))} has {size:,} bytes, and no command opens a trace above {limit}: shorten the run"


def trace_file(system: System, failure: Failure, origin: str) -> itf.TraceFile:
    """Build the trace file of a failure. `origin` is a sentence that says how the failure was found."""
    wrong = failure.why if failure.broken else ""
    run = failure.whole or failure.trace
    return itf.trace_file(
        system, run, title=failure.title, prose=origin, broken=failure.broken, wrong=wrong, loop=failure.loop
    )


def counterexample(system: System, failure: Failure, folder: Folder, origin: str) -> CounterexampleError:
    """Save the failure in the folder, and return the error that reports it. `origin` says how it was found."""
    path: Path | None
    try:
        path, following = _save(system, failure, Path(folder), origin)
    except OSError as error:
        path, following = None, [not_saved(folder, error)]
    steps = len(failure.trace.actions)
    lines = [headline(system, failure), *_meaning(system, failure)]
    lines += listing(system, failure.trace, loop=failure.loop, most=SHOWN)
    return CounterexampleError(
        "\n".join([*lines, *explanation(system, failure.trace), *following]), failure.broken, steps, path
    )


def not_saved(folder: Folder, error: OSError) -> str:
    return f"Not saved: {quoted(str(folder))}: {error.strerror}. Give another `output`."


def headline(system: System, failure: Failure) -> str:
    """Return the start of the error message: what failed, after how many steps, and why."""
    what, why = failure.title, failure.why
    if failure.broken:
        what = violated(system, failure.broken, failure.trace.states[-1])
        why = "\n".join(map(files.printable, entry_of(system).verdict(system, failure.broken, why).splitlines()))
    return f"{what} after {len(failure.trace.actions)} steps: {why}"


def _save(system: System, failure: Failure, folder: Path, origin: str) -> tuple[Path | None, list[str]]:
    """Save a failed run to a file, and return the path and the lines of the error message that point to the file.

    The file is a trace, or an SVG picture if the user has changed a protocol step. The path is None if that picture
    cannot be drawn. `origin` is a sentence that says how the failure was found.
    """
    name = _name(failure)
    if not entry_of(system).variants(system):
        path = folder if names_a_file(folder) else folder / f"{name}{itf.SUFFIX}"
        itf.write(path, trace_file(system, failure, origin))
        if why := why_unreadable(path):
            return path, [why]
        options = ["--target", failure.store] * (failure.store not in ("", "tcp")) + ["--processes"] * failure.processes
        return path, [f"{'Trace:':12} {quoted(str(path))}", *next_commands(str(path), system, replay_options=options)]
    if why := why_undrawable(system):
        return None, [f"Not saved: {why}"]
    scene = scene_of(system, failure.trace, failure.broken, failure.why, failure.loop)
    title = headline(system, failure).partition("\n")[0]
    scene = scene._replace(title=title, story=f"A run of {system.name}. {origin}")
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{name}.svg"
    path.write_text(svg(scene, heading=True), encoding="utf-8")
    return path, [f"{'Picture:':12} {quoted(str(path))}"]


def _name(failure: Failure) -> str:
    """Return the file name for a failure's trace, made of the names of the running pytest test and of what failed.

    The name stays the same while Hypothesis shrinks the failure, so each shorter trace overwrites the previous one.
    """
    test = os.environ.get("PYTEST_CURRENT_TEST", "counterexample").rpartition("/")[2].removesuffix(" (call)")
    parts = (test.replace(".py::", "-"), failure.broken or "library")
    return "-".join(re.sub(r"[^\w.-]+", "_", part, flags=re.ASCII).strip("_")[-110:] for part in parts)


def _meaning(system: System, failure: Failure) -> list[str]:
    """Return an error message line with the violated property's description, or an empty list if it has none."""
    meaning = claims.meaning(system, failure.broken, failure.trace.states[-1])
    return [files.printable(f"{failure.broken}: {meaning}")] if meaning else []
