"""`coxless picture`: a trace as a diagram."""

from collections.abc import Callable, Mapping
from pathlib import Path

import click

from coxless_model.cli.next_commands import next_commands, quoted
from coxless_model.cli.trace_files import WrongInput, opened_to_show
from coxless_model.pictures.code_scene import code_scene
from coxless_model.pictures.mermaid import mermaid
from coxless_model.pictures.page import page
from coxless_model.pictures.scene import Scene, scene
from coxless_model.pictures.svg import svg
from coxless_model.runs import code_trace

FORMATS: Mapping[str, Callable[[Scene], str]] = {
    ".svg": lambda what: svg(what, heading=True),
    ".html": page,
    ".mmd": mermaid,
}


@click.command()
@click.argument("file", metavar="TRACE")
@click.option(
    "--output",
    "-o",
    required=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="The file to write. Its extension chooses the format: .svg, .html or .mmd (Mermaid).",
)
def picture(file: str, output: Path) -> None:
    """Draw a trace as a sequence diagram: each rank's store calls, their replies, and the step that breaks a property.

    TRACE is a file, a name from `coxless trace --list`, or a mutant such as `mirrors:mirror_first`. Each process or
    machine has a lane. A cross marks what is lost, and a broken line a cut link. Green boxes say who holds which copy.
    For a mutant, purple marks the missing safety measure and the first step that the correct model would not take.

    Exit code: 0 done, 2 wrong usage, or a file that is no run of the model.
    """
    draw = format_of(output)
    if own := opened_code_trace(file):
        save(draw(code_scene(own)), output)
        click.echo(f"{'Picture:':12} {quoted(str(output))}")
        return
    trace = opened_to_show(file)
    try:
        drawn = draw(scene(trace.file))
    except ValueError as error:
        raise WrongInput(f"{trace.source}: {error}") from None
    save(drawn, output)
    click.echo(f"{'Picture:':12} {quoted(str(output))}")
    for line in next_commands(trace.source, trace.system, after="picture"):
        click.echo(line)


def opened_code_trace(given: str) -> code_trace.CodeTrace | None:
    """The trace in this file, if `coxless hypothesis --code` has saved it. Raises WrongInput."""
    try:
        return code_trace.read(given)
    except ValueError as error:
        raise WrongInput(str(error)) from None


def format_of(output: Path) -> Callable[[Scene], str]:
    """What draws a picture of this name. Raises a usage error."""
    if output.suffix.lower() not in FORMATS:
        raise click.UsageError(f"a picture ends in {', '.join(FORMATS)}, not in {output.suffix or 'nothing'}")
    return FORMATS[output.suffix.lower()]


def save(drawn: str, output: Path) -> None:
    """Write the picture. Raises WrongInput."""
    try:
        output.write_text(drawn, encoding="utf-8")
    except OSError as error:
        raise WrongInput(f"{output}: cannot be written: {error.strerror}") from None
