"""The flags that say which ranks run on this machine, and with which store: ours, and those of torchrun."""

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from coxless.cli.log import Log
from coxless.cli.parameters import VariableOption
from coxless.launcher.placement import torchrun_flags
from coxless.protocol.text import printable

if TYPE_CHECKING:
    from coxless.launcher.placement import Placement
    from coxless.launcher.rendezvous import Place

_Decorator = Callable[[Callable[..., None]], Callable[..., None]]

_OURS: tuple[_Decorator, ...] = (
    click.option(
        "--ranks", "-n", type=click.IntRange(min=1), help="Number of ranks to run on this machine.  [default: 1]"
    ),
    click.option(
        "--first-rank",
        type=click.IntRange(min=0),
        default=0,
        show_default=True,
        help="The global rank of this machine's first process.",
    ),
    click.option(
        "--world-size",
        type=click.IntRange(min=1),
        help="Number of ranks on all machines.  [default: first rank + ranks]",
    ),
    click.option(
        "--store",
        metavar="ADDRESS",
        cls=VariableOption,
        envvar="COXLESS_STORE",
        show_envvar=True,
        help="The key-value store through which the ranks agree: HOST:PORT (of 'coxless serve'), "
        "etcd://HOST:2379,…/RUN or file:///PATH. Without it, a store server is started for this run.",
    ),
    click.option(
        "--run-id",
        metavar="NAME",
        cls=VariableOption,
        envvar="COXLESS_RUN_ID",
        show_envvar=True,
        help="Name of the run. Use the same name on all machines and for every restart of the job. "
        "A store that another run uses is refused.  [default: the ID of the SLURM job, or a new name]",
    ),
    click.option(
        "--host",
        default="127.0.0.1",
        show_default=True,
        help="The address on which this run's own store server and --metrics-port listen; 0.0.0.0: all addresses.",
    ),
    click.option(
        "--port",
        default=0,
        type=click.IntRange(0, 65535),
        help="The port of this run's own store server; 0: any free one.",
    ),
)
_OUR_NAMES = ("ranks", "first-rank", "world-size", "store", "run-id", "host", "port")
_EXPLAINED = torchrun_flags.PLACING | torchrun_flags.TRANSLATED
_TORCHRUNS = (*_EXPLAINED, *torchrun_flags.IGNORED, *torchrun_flags.REFUSED)


def _torchrun_option(name: str) -> _Decorator:
    spellings = [f"--{name}", *([torchrun_flags.SHORT[name]] if name in torchrun_flags.SHORT else [])]
    metavar, text = _EXPLAINED.get(name, ("", ""))
    kind: dict[str, Any] = {"is_flag": True} if name in torchrun_flags.SWITCHES else {"metavar": metavar or "VALUE"}
    return click.option(*spellings, help=f"torchrun's flag. {text}", hidden=not text, **kind)


def placement_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the flags. It gets them as one argument, `placement`; wrong ones are a usage error."""

    @functools.wraps(command)
    def with_placement(**arguments: Any) -> None:
        from coxless.launcher.placement.translation import place

        source = click.get_current_context().get_parameter_source
        flags = {
            name.replace("_", "-"): str(value.total_seconds() if name == "grace" else value)
            for name, value in arguments.items()
            if source(name) is ParameterSource.COMMANDLINE
        }
        for name in (*_OUR_NAMES, *_TORCHRUNS):
            del arguments[name.replace("-", "_")]
        try:
            placement = place(flags, os.environ, _count)
        except ValueError as error:
            raise click.UsageError(printable(str(error))) from None
        except KeyboardInterrupt:
            sys.exit(130)
        command(placement=placement, **arguments)

    decorated: Callable[..., None] = with_placement
    for option in reversed((*_OURS, *map(_torchrun_option, _TORCHRUNS))):
        decorated = option(decorated)
    return decorated


def _count(device: str) -> int:
    """How many devices of a kind this process may use."""
    if device == "cpu":
        return len(os.sched_getaffinity(0))
    import torch

    if device == "auto":
        return torch.accelerator.device_count() if torch.accelerator.is_available() else _count("cpu")
    return int(torch.cuda.device_count() if device == "gpu" else torch.xpu.device_count())


@contextlib.contextmanager
def placed(
    placement: Placement,
    variables: Mapping[str, str] | None = None,
    *,
    quiet: bool = False,
    spares: bool = False,
    command: Sequence[str] = (),
    log: Log | None = None,
) -> Iterator[Place]:
    """Print the notes of a placement, and meet the other launchers: see `rendezvous.met`.

    Args:
        placement: from `placement_options`.
        variables: those that the ranks will get in addition to the environment.
        quiet: print only the notes.
        spares: whether a launcher beyond --nnodes waits for a place. Otherwise it is refused.
        command: that of the ranks.
        log: prints the lines.
    """
    from coxless.launcher.rendezvous import met

    def say(line: str) -> None:
        (log or Log()).say(printable(line))

    for note in placement.notes:
        say(note)
    environ = {**os.environ, **(variables or {})}
    with met(placement, environ, (lambda line: None) if quiet else say, with_spares=spares, command=command) as place:
        yield place
