"""`coxless report`: a recorded run as a page."""

import json
from functools import partial
from pathlib import Path

import click

from coxless.protocol.text import printable
from coxless_traces.cli.progress import ProgressLine
from coxless_traces.recordings.files import NO_MEMORY, ranks_in
from coxless_traces.report.page import page, refuse_many
from coxless_traces.report.perfetto import trace_events
from coxless_traces.report.run import read_run, reason
from coxless_traces.savepoints import report as savepoints


@click.command()
@click.argument("folder", type=click.Path(exists=True, path_type=Path))
@click.option(
    "--output",
    "-o",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The HTML file to write. It needs no other file and no network.",
)
@click.option(
    "--perfetto",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A file to write for the viewer at https://ui.perfetto.dev, in the trace-event format (JSON).",
)
@click.option("--quick", is_flag=True, help="Skip the check by 'coxless validate', which takes most of the time.")
def report(folder: Path, output: Path | None, perfetto: Path | None, quick: bool) -> None:
    """Write a report on a run that was recorded with COXLESS_TRACE=FOLDER: who waited for whom, and what went wrong.

    The page also has the verdict of 'coxless validate'. FOLDER may hold the files of several machines. Their clocks
    are aligned by the decisions that the ranks learned together, so a moment can be off by the time that takes.

    Where no supervisor saw a process end, as under torchrun, it counts as dead if its recording breaks off and the
    others go on without it, or a new process replaces it. A process that hangs for good looks the same.

    For a job with savepoints the page shows them, and for each fault the savepoint's age, the pause and the steps
    repeated.

    If files are missing, cut off or damaged, the first sentence says so. They may be compressed (.gz, .bz2, .xz).

    Exit code: 0 done, whatever the verdict is; 2 wrong usage, or a folder without recordings.
    """
    if output is None and perfetto is None:
        raise click.UsageError("say what to write: --output FILE for a page, or --perfetto FILE")
    try:
        if output is not None:  # by the names of the files, before any is read
            refuse_many(len(ranks_in(folder)))
        with ProgressLine() as progress:
            if (history := savepoints.read_history(folder, progress)) is not None:
                told = [savepoints.reason(history)]
                events, html = partial(savepoints.trace_events, history), partial(savepoints.page, folder, history)
            else:
                run = read_run(folder, progress)
                told = [reason(run), *run.limits]
                events, html = partial(trace_events, run), partial(page, folder, run)
            if perfetto is not None:
                _write(perfetto, json.dumps(events(), separators=(",", ":")))
            if output is not None:
                _write(output, html(quick=quick, progress=progress))
    except ValueError as error:
        raise click.UsageError(printable(str(error))) from None
    except MemoryError:
        raise click.UsageError(printable(NO_MEMORY.format(folder))) from None
    click.echo("\n".join(told))
    written = " and ".join(printable(str(path)) for path in (output, perfetto) if path is not None)
    click.echo(f"Wrote {written}.", err=True)


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise click.UsageError(f"{path} cannot be written: {error.strerror}") from None
