"""`coxless checkpoints` and `coxless export`."""

import logging
import os
import signal
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coxless.cli.checkpoint_folder import DATA_PARALLEL, SAVEPOINTS, kinds_in
from coxless.errors import CoxlessError
from coxless.protocol.text import printable

if TYPE_CHECKING:
    from coxless.storage.files import Place

logger = logging.getLogger(__name__)


@click.command()
@click.argument("folder")
@click.option("--quick", is_flag=True, help="Verify only the files' sizes. By default every byte is read.")
def checkpoints(folder: str, quick: bool) -> None:
    """List the checkpoints in FOLDER, a path or a URL, with step, time, size, layout and integrity.

    The command only reads, so a job may be using the folder. Give a step or a name to `coxless run --resume-from` to
    roll back, or to `coxless export --step`.
    """
    entries = []
    with _reading(folder) as (place, kinds):
        if DATA_PARALLEL in kinds:
            from coxless.training.restart import export

            entries += export.entries(place, quick=quick, may_resume=SAVEPOINTS not in kinds)
        if SAVEPOINTS in kinds:
            from coxless.savepoints.checkpoints import listing

            entries += listing.entries(place, verify=not quick)
    rows: list[tuple[str, ...]] = [("step", "time", "size", "layout", "name", "integrity", "notes")]
    for step, name, written, size, integrity, notes, layout in entries:
        time = f"{written.astimezone():%Y-%m-%d %H:%M:%S}" if written else "-"
        rows.append((str(step), time, _size(size), layout or "-", name, integrity, ", ".join(notes)))
    rows = rows if any(each.layout for each in entries) else [(*row[:3], *row[4:]) for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    for line in lines if entries else [f"{place} has no checkpoints."]:
        click.echo(printable(line))


@click.command()
@click.argument("folder")
@click.argument("output")
@click.option(
    "--step",
    metavar="STEP",
    help="A step or a name that `coxless checkpoints` lists.  [default: the newest undamaged one without NaN]",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice(["safetensors", "dcp", "dcp-weights"]),
    default="safetensors",
    show_default=True,
    help="safetensors: the weights, in files of at most 5 GB, named as a model hub does. dcp: for "
    "torch.distributed.checkpoint, with the keys model and, of DataParallel, optimizer, scheduler, position and "
    "registered. dcp-weights: that format with the model's own keys alone.",
)
def export(folder: str, output: str, step: str | None, kind: str) -> None:
    """Export a checkpoint in FOLDER, a path or a URL, to the local folder OUTPUT, for tools that do not know coxless.

    Shards are merged, and frozen weights are included. OUTPUT may hold other files, such as a config.json, but no
    earlier export. The command only reads FOLDER, so a job may be using it.
    """
    target = Path(output).expanduser()
    if step == "":
        raise click.UsageError("--step is empty: give a step, or leave it out for the newest checkpoint")
    if not output or "://" in output or target.suffix in (".safetensors", ".pt") or os.path.isfile(target):
        what = "a URL" if "://" in output else repr(output)  # a URL may have credentials
        raise click.UsageError(printable(f"OUTPUT is {what}: give the path of a folder, in which the files are made"))
    if earlier := sorted([*target.glob("model*.safetensors*"), *target.glob("*.distcp")]):
        raise click.UsageError(printable(f"{earlier[0]} exists: delete that export, or give another folder"))
    with _reading(folder) as (place, kinds):
        from coxless.storage import exports

        if SAVEPOINTS in kinds:
            from coxless.savepoints.checkpoints.export import weights_of

            name, weights = weights_of(place, step or "")
            state: Mapping[str, Any] = {"model": weights}
        else:
            name, state = _state_of(place, step or "", whole=kind == "dcp")
    weights = {key.replace("_orig_mod.", ""): each for key, each in state["model"].items()}  # of torch.compile
    if not weights:
        raise click.ClickException(printable(f"the checkpoint {name} has no weights: its script tracks no module"))
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the partial files go
    try:
        target.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".partial-", dir=target) as staged:
            if kind == "safetensors":
                exports.write_safetensors(weights, Path(staged))
            else:
                exports.write_dcp({**state, "model": weights} if kind == "dcp" else weights, Path(staged))
            for file in sorted(Path(staged).iterdir(), key=lambda each: each.name.endswith((".json", ".metadata"))):
                file.replace(target / file.name)
    except (OSError, ValueError, CoxlessError) as error:
        raise click.ClickException(printable(f"{name} cannot be exported to {target}: {error}")) from None
    finally:
        signal.signal(signal.SIGTERM, handler)
    click.echo(printable(f"exported {name} to {target}"))


def _state_of(place: Place, request: str, *, whole: bool) -> tuple[str, Mapping[str, Any]]:
    """Return the name of a checkpoint of `DataParallel`, and its model or its `whole` state with lazy tensors."""
    from coxless._internal.trees.mapping import mapped
    from coxless._internal.trees.subclasses import CLASS
    from coxless.storage.exports import LazyTensor
    from coxless.training.restart.checkpoint_file import Stored, read, verify
    from coxless.training.restart.export import as_in_torch, choose

    def plain(key: str, value: Any) -> Iterator[tuple[str, Stored]]:
        if isinstance(value, Stored):
            yield key, value
        elif isinstance(value, Mapping) and CLASS in value:
            yield from (pair for name, each in value["tensors"].items() for pair in plain(f"{key}.{name}", each))
        else:
            logger.warning("%s", printable(f"{key!r} is no tensor, and is left out"))

    def verified(saved: dict[str, Any]) -> dict[str, Any]:
        state = as_in_torch(saved) if whole else {}
        state["model"] = dict(pair for key, each in saved["model"].items() for pair in plain(key, each))
        verify(state)
        return state

    checkpoint, state = choose(place, request, verified)
    return checkpoint.name, mapped(state, lambda each: LazyTensor(each.dtype, each.shape, partial(read, each)), Stored)


@contextmanager
def _reading(folder: str) -> Iterator[tuple[Place, set[str]]]:
    """Yield the folder and its `kinds_in`. An error in the block becomes one line."""
    from coxless.storage.objects import locate
    from coxless.storage.requirements import refuse_part

    try:
        place = locate(folder)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    place = place.expanduser() if isinstance(place, Path) else place
    try:
        if not (isinstance(place, Path) and any(place.glob("savepoint-*"))):  # up to 0.5.0 a job could train anywhere
            refuse_part(place)
        yield place, kinds_in(place)
    except OSError as error:
        raise click.UsageError(printable(f"{place} cannot be read: {error}. Give a job's checkpoint folder")) from None
    except CoxlessError as error:
        raise click.ClickException(printable(str(error))) from None


def _size(size: int) -> str:
    power = min(max((size.bit_length() - 1) // 10, 1), 4)
    return f"{size / 1024**power:.1f} {'KMGT'[power - 1]}iB"
