"""A trace, and the result of a check, show themselves in a notebook."""

import base64
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import NamedTuple

from coxless_model.checker.liveness import LivenessResult
from coxless_model.checker.results import Result
from coxless_model.checker.search import goal_of
from coxless_model.checker.system import System
from coxless_model.pictures.scene import Scene, scene, scene_of
from coxless_model.pictures.svg import svg
from coxless_model.runs import itf
from coxless_model.runs.mutant_runs import unrolled


class Shown(NamedTuple):
    """The last value of a cell: the notebook draws it."""

    scene: Scene

    def _repr_svg_(self) -> str:
        return svg(self.scene, heading=True)


def show(trace: str | Path) -> Shown:
    """The picture of a trace file.

    Raises:
        CorruptTrace: The file is no trace.
        NotDrawable: The trace is no run of the model.
    """
    return Shown(scene(itf.read(Path(trace))))


class ShownResult(NamedTuple):
    """The last value of a cell: the notebook shows the verdict, and draws each counterexample."""

    verdict: str
    scenes: tuple[Scene, ...]

    def _repr_html_(self) -> str:
        # As an image, the style of a picture does not reach the notebook around it.
        pictures = (base64.b64encode(svg(each).encode()).decode() for each in self.scenes)
        images = (
            f'<img src="data:image/svg+xml;base64,{picture}" alt="{escape(each.title)}">'
            for each, picture in zip(self.scenes, pictures, strict=True)
        )
        return "\n".join((f"<p>{escape(self.verdict)}</p>", *images))


def show_result(system: System, result: Result | LivenessResult) -> ShownResult:
    """What `explore` or `check_liveness` has found, with a picture of each run that breaks a property.

    For example, `show_result(system, explore(system))` with `system = naive(2, 1)`.

    Args:
        system: The naive or the hardened protocol that was checked.
        result: What came out.

    Raises:
        NotDrawable: It is another system.
    """
    reason = f" ({result.reason})" if result.reason else ""
    verdict = f"{result.system}: {result.verdict}{reason}, {result.states} states"
    return ShownResult(verdict, tuple(_broken(system, result)))


def _broken(system: System, result: Result | LivenessResult) -> Iterator[Scene]:
    if isinstance(result, Result):
        for found in (goal_of(system, each) for each in result.counterexamples):
            yield scene_of(system, found.trace, found.property, found.wrong)
    else:
        for lasso in result.lassos:
            run, loop = unrolled(lasso)
            yield scene_of(system, run, lasso.goal, lasso.wrong, loop)
