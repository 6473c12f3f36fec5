"""`coxless checkpoints`."""

from pathlib import Path

import click

from coxless.errors import CheckpointError
from coxless.protocol.text import printable


@click.command()
@click.argument("folder")
@click.option("--quick", is_flag=True, help="Verify only the files' sizes. By default every byte is read.")
def checkpoints(folder: str, quick: bool) -> None:
    """List the checkpoints of a job with savepoints in FOLDER, a path or a URL, with step, time, size and integrity.

    The command only reads, so a job may be using the folder. To roll back to a checkpoint, give its step or its name to
    `coxless run --resume-from`.
    """
    from coxless.savepoints.checkpoints import listing
    from coxless.storage import files
    from coxless.storage.objects import locate

    try:
        place = locate(folder)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    place = place.expanduser() if isinstance(place, Path) else place
    try:
        entries, names = listing.entries(place, verify=not quick), files.names_in(place)
    except OSError as error:
        raise click.UsageError(printable(f"{place} cannot be read: {error}. Give a job's --checkpoint")) from None
    except CheckpointError as error:
        raise click.ClickException(printable(str(error))) from None
    rows = [("step", "time", "size", "name", "integrity", "notes")]
    for each in entries:
        time = f"{each.time.astimezone():%Y-%m-%d %H:%M:%S}" if each.time else "-"
        rows.append((str(each.step), time, _size(each.size), each.name, each.integrity, ", ".join(each.notes)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    for line in lines if entries else [f"{place} has no checkpoints of a job with savepoints."]:
        click.echo(printable(line))
    if any(name.startswith("position-") for name in names):
        click.echo("The files position-* are checkpoints of DataParallel or of an earlier release, and are not listed.")
    if any(name.startswith("shard-") for name in names):
        click.echo("The folders shard-* hold the checkpoints of a sharded model on DataParallel, and are not listed.")


def _size(size: int) -> str:
    power = min(max((size.bit_length() - 1) // 10, 1), 4)
    return f"{size / 1024**power:.1f} {'KMGT'[power - 1]}iB"
