"""Opens a trace by its path, or one of the corpus by its name, and checks all that the file says."""

import os
from functools import cache
from pathlib import Path
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.runs import claims, itf, names

_PACKAGED = Path(__file__).with_name("named")
"""Where a wheel has the corpus (model/hatch_build.py)."""
_CHECKED_OUT = Path(__file__).parents[3] / "traces"


class Opened(NamedTuple):
    """A trace that is a run of its system, and violates the property that it names, unless that is a user's own."""

    source: str
    """The path, or the name in the corpus."""
    file: itf.TraceFile
    system: System
    run: Trace


@cache
def named_traces() -> dict[str, Path]:
    """The files of the corpus by their names."""
    folder = _PACKAGED if _PACKAGED.is_dir() else _CHECKED_OUT
    paths = (*sorted(folder.glob(f"*{itf.SUFFIX}")), *sorted(folder.glob(f"*/*{itf.SUFFIX}")))
    return {path.name.removesuffix(itf.SUFFIX): path for path in paths}


def name_in_corpus(given: str) -> str | None:
    """The named trace that is meant. That of a mutant also goes by the name of the guard."""
    return names.find(given, named_traces()) or names.find(f"without_{given}", named_traces())


def open_trace(given: str) -> Opened:
    """The trace in a file, or else the named trace. Raises CorruptTrace."""
    source, path = _located(given)
    file = itf.read(path)
    system = file.system
    run = itf.execute(system, file)
    if isinstance(run, itf.Deviation):
        raise itf.CorruptTrace(f"{source}: {run}")
    if file.broken and not claims.is_own(system, file.broken):
        try:
            file = file._replace(broken=names.named(file.broken, claims.properties(system), "property"))
        except ValueError as error:
            raise itf.CorruptTrace(f"{source}: #meta: {error}") from None
        if objection := claims.objection(system, run, file.broken, file.loop):
            raise itf.CorruptTrace(
                f"{source}: it claims to violate {file.broken}, but {objection}. "
                'Correct "property" in its #meta, or leave it empty.'
            )
    return Opened(source, file, system, run)


def _located(given: str) -> tuple[str, Path]:
    name = name_in_corpus(given)
    if name is not None and not os.path.isfile(given):
        return name, named_traces()[name]
    if os.path.lexists(given):
        return given, Path(given)
    stem = os.path.basename(given).removesuffix(itf.SUFFIX)
    advice = names.advice(stem, named_traces(), "`coxless trace --list` lists the named traces")
    raise itf.CorruptTrace(
        f"{given[:200]!r} cannot be read: there is no such file, and no trace of that name; {advice}"
    )
