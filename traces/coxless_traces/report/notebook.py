"""A recording shows itself in a notebook, as the page of `coxless report`."""

from html import escape
from pathlib import Path
from typing import NamedTuple

from coxless_traces.report.page import page
from coxless_traces.report.run import read_run
from coxless_traces.savepoints import report as savepoints


class ShownRun(NamedTuple):
    """The last value of a cell: the notebook shows the page."""

    page: str

    def _repr_html_(self) -> str:
        # In a frame of its own, the page and the notebook cannot change each other.
        return (
            f'<iframe srcdoc="{escape(self.page)}" sandbox="allow-scripts" title="A recorded run" '
            'style="width: 100%; height: 44rem; border: 0"></iframe>'
        )


def show(folder: str | Path, *, quick: bool = False) -> ShownRun:
    """The page about a run that was recorded with COXLESS_TRACE=FOLDER.

    Args:
        folder: Where the recording is.
        quick: Leave out the verdict of the validator, which takes most of the time.

    Raises:
        ValueError: No rank has recorded anything there, or the folder is too large.
    """
    path = Path(folder)
    if (history := savepoints.read_history(path)) is not None:
        return ShownRun(savepoints.page(path, history, quick=quick))
    return ShownRun(page(path, read_run(path), quick=quick))
