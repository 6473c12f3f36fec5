"""`coxless validate`: whether the model could have done what a run recorded."""

import json
import time
from pathlib import Path
from typing import Any

import click

from coxless.protocol.text import printable
from coxless_model.cli.next_commands import argument, command_line
from coxless_model.cli.trace_files import WrongInput
from coxless_model.runs import itf
from coxless_traces.cli.progress import ProgressLine
from coxless_traces.recordings.files import NO_MEMORY
from coxless_traces.savepoints.recordings.jobs import crew_folder
from coxless_traces.validate.mutation import mutation_table, try_mutations
from coxless_traces.validate.report import report
from coxless_traces.validate.verdict import Verdict
from coxless_traces.validate.verdict import prefix as explained_prefix
from coxless_traces.validate.verdict import validate as validate_folder


@click.command()
@click.argument("folder", type=click.Path(exists=True, path_type=Path))
@click.option(
    "--prefix",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Where to save the part of a rejected run that the model allows.  [default: FOLDER/prefix.itf.json]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.option(
    "--teeth",
    type=click.IntRange(min=1),
    metavar="N",
    help="Test the validator: corrupt the recording in many ways, each N times, and show whether it is rejected.",
)
@click.pass_context
def validate(context: click.Context, folder: Path, prefix: Path | None, as_json: bool, teeth: int | None) -> None:
    """Check that the model allows everything that a real run did, as recorded with COXLESS_TRACE=FOLDER.

    FOLDER may hold the files of several machines and of several runs. Each run is judged, and the worst verdict counts.
    The files may be compressed (.gz, .bz2, .xz). A line names each part of the training that could not be checked.
    In a job with savepoints, the protocol runs between the launchers. The command checks that, and how each savepoint
    was written, copied to another machine, voted on, committed and resumed.

    \b
    Exit code:
      0  admitted
      1  rejected: the run and the model disagree
      2  unreadable: no recording, a damaged one, or wrong usage
      3  undetermined: a part of the run was not recorded, or the search gave up
      4  the store's fault: no correct store gives these replies
    """  # noqa: D301  (click's mark)
    if teeth is not None and (prefix is not None or as_json):
        raise click.UsageError("--teeth cannot be used with --prefix or --json")
    began = time.perf_counter()
    try:
        with ProgressLine() as progress:
            verdict = validate_folder(folder, progress)
    except MemoryError:
        raise WrongInput(printable(NO_MEMORY.format(folder))) from None
    seconds = time.perf_counter() - began
    if teeth is not None:
        context.exit(_teeth(crew_folder(folder), verdict, teeth))
    written = _write_prefix(verdict, prefix or folder / "prefix.itf.json", f"the explained prefix of {folder.name}")
    if as_json:
        click.echo(json.dumps(_fields(verdict) | {"seconds": seconds, "prefix": written}, default=str, indent=1))
    else:
        for line in report(verdict, seconds, written and command_line(["replay", argument(written)])):
            click.echo(printable(line))
    context.exit(verdict.code)


def _teeth(folder: Path, verdict: Verdict, each: int) -> int:
    if not verdict.holds:
        raise click.UsageError(
            f"--teeth needs an admitted recording; this one is {verdict.word}: run without --teeth to see why"
        )
    with ProgressLine() as progress:
        found = list(try_mutations(folder, each, progress))
    click.echo(mutation_table(found))
    return int(any(trial.verdict == "admitted" and not trial.reason for trial in found))


def _write_prefix(verdict: Verdict, path: Path, title: str) -> str:
    """Returns the path, if there is a prefix and it could be written. The verdict does not depend on that."""
    trace = explained_prefix(verdict, title)
    try:
        if trace is not None:
            itf.write(path, trace)
            return str(path)
    except OSError as error:
        click.echo(printable(f"{path} cannot be written ({error.strerror}): name another file with --prefix"), err=True)
    return ""


def _fields(verdict: Verdict) -> dict[str, Any]:
    fields = {name: value for name, value in verdict._asdict().items() if name != "search"}
    fields["flaws"] = [(flaw.file, flaw.line, flaw.what) for flaw in verdict.flaws]
    fields["faults"] = [fault._asdict() for fault in verdict.faults]
    fields["runs"] = list(map(_fields, verdict.runs))
    return fields | {"verdict": verdict.word, "holds": verdict.holds}
