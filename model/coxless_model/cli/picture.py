"""`coxless picture`: a trace as a diagram."""

from collections.abc import Callable, Mapping
from pathlib import Path

import click

from coxless_model.pictures.mermaid import mermaid
from coxless_model.pictures.page import page
from coxless_model.pictures.scene import Scene, scene
from coxless_model.pictures.svg import svg
from coxless_model.runs import itf

FORMATS: Mapping[str, Callable[[Scene], str]] = {
    ".svg": lambda what: svg(what, heading=True),
    ".html": page,
    ".mmd": mermaid,
}


class NoPicture(click.ClickException):
    """The file cannot be drawn. The message is one sentence."""

    exit_code = 2


@click.command()
@click.argument("file", metavar="TRACE", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--output",
    "-o",
    required=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="Where to write the picture. Its ending says which kind: .svg, .html or .mmd (Mermaid).",
)
def picture(file: Path, output: Path) -> None:
    """Draw a trace: what each rank asked the store, what came back, and which step broke what.

    Each process has a lane, and so has the store. A cross marks what is lost: a process, a message, or the data of the
    store.

    Exit code: 0 done, 2 wrong usage, or a file that is no run of the model.
    """
    draw = format_of(output)
    try:
        drawn = draw(scene(itf.read(file)))
    except itf.CorruptTrace as error:
        raise NoPicture(str(error)) from None
    except ValueError as error:
        raise NoPicture(f"{file}: {error}") from None
    save(drawn, output)


def format_of(output: Path) -> Callable[[Scene], str]:
    """What draws a picture of this name. Raises a usage error."""
    if output.suffix not in FORMATS:
        raise click.UsageError(f"a picture ends in {', '.join(FORMATS)}, not in {output.suffix or 'nothing'}")
    return FORMATS[output.suffix]


def save(drawn: str, output: Path) -> None:
    """Write the picture. Raises NoPicture."""
    try:
        output.write_text(drawn, encoding="utf-8")
    except OSError as error:
        raise NoPicture(f"{output}: cannot be written: {error.strerror}") from None
