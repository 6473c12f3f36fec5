"""The `coxless` command, with `serve`, `run` and `status`.

Other packages add commands by entry points "coxless.commands".
"""

import contextlib
import importlib.metadata
import os
import re
import shlex
import shutil
import sys
import traceback
import warnings
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from coxless.protocol.variables import path_variable, variable

if TYPE_CHECKING:
    from coxless.launcher import supervisor

try:
    import click
except ModuleNotFoundError:
    raise SystemExit("coxless: the command line needs the extra 'cli': pip install 'coxless[cli]'") from None

ENTRY_POINTS = "coxless.commands"

# The commands in `coxless --help`, by use. Taken from the commands themselves, the summaries would need imports that
# take a second or two.
_USES = {
    "Train": {
        "run": "Run a script as several ranks, and restart the ranks that fail.",
        "status": "Show what a running crew does, and whom it waits for.",
        "serve": "Run a store server until Ctrl-C or SIGTERM.",
    },
    "Run property tests": {
        "fuzz": "Check the properties on random runs, and save a failure.",
        "check": "Check the properties in every state, and save a failure.",
        "verify": "Check the model within large bounds, and print a table.",
        "mutants": "Remove each guard of the model, and expect a violation.",
        "simulate": "Run the whole library in a simulated world, with faults.",
        "prove": "Prove that the protocol is safe for any number of ranks.",
        "refinement": "Check within bounds that the proof is about the model.",
    },
    "Generate failure traces": {
        "trace": "Generate traces with faults, or list the named ones.",
        "picture": "Draw a trace as SVG, HTML or Mermaid.",
        "explore": "Step through the model or a trace, in a browser.",
    },
    "Compare model with implementation": {
        "replay": "Let the library take the steps of a trace on a real store.",
        "cover": "Replay every transition of the model on a real store.",
        "validate": "Check the recording of a real run against the model.",
        "report": "Show a recorded run as a page.",
        "mapping": "Print which model action is which store operation.",
    },
}
# Distributions whose name is not that of their module.
_DISTRIBUTIONS = {"sklearn": "scikit-learn", "z3": "z3-solver"}


def _as_time(context: click.Context, parameter: click.Parameter, seconds: float) -> timedelta:
    try:
        return timedelta(seconds=seconds)
    except (OverflowError, ValueError):  # inf, nan
        raise click.BadParameter(f"{seconds} is not a valid number of seconds.") from None


class _FromVariable(click.Parameter):
    """Reads its variable as the library does: a blank one is not set."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        return (path_variable if isinstance(self.type, click.Path) else variable)(str(self.envvar), os.environ)


class _Option(_FromVariable, click.Option):
    pass


class _Argument(_FromVariable, click.Argument):
    pass


class _Commands(click.Group):
    """A group that imports a command only when it is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*self.commands, *_entry_points()})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self.commands:
            return self.commands[cmd_name]
        entry = _entry_points().get(cmd_name)
        if entry is None:
            return None
        try:
            command = entry.load()
        except ModuleNotFoundError as error:
            raise click.ClickException(_missing(cmd_name, error.name or "")) from None
        return command if isinstance(command, click.Command) else None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        installed = self.list_commands(ctx)
        others = {name: "" for name in installed if not any(name in summaries for summaries in _USES.values())}
        width = max(map(len, installed))
        for use, summaries in (*_USES.items(), ("Other commands", others)):
            if rows := [(name.ljust(width), summary) for name, summary in summaries.items() if name in installed]:
                with formatter.section(use):
                    formatter.write_dl(rows)


def _usual_spelling(token: str) -> str:
    """So that `--lost_replies` is `--lost-replies`. Click applies it to commands, options and choices."""
    return token.replace("_", "-").lower() if len(token) > 1 else token


def _entry_points() -> dict[str, importlib.metadata.EntryPoint]:
    return {entry.name: entry for entry in importlib.metadata.entry_points(group=ENTRY_POINTS)}


def _missing(command: str, module: str) -> str:
    """The error message about a missing module. It names the extra that installs it, from the metadata of coxless."""
    distribution = _DISTRIBUTIONS.get(module.partition(".")[0], module.partition(".")[0]).lower().replace("_", "-")
    extras: dict[str, set[str]] = {}
    for requirement in importlib.metadata.requires("coxless") or ():
        name = re.match(r"[\w.-]+", requirement)
        extra = re.search(r"extra == ['\"]([\w-]+)['\"]", requirement)
        if name and extra:
            extras.setdefault(extra.group(1), set()).add(name.group().lower().replace("_", "-"))
    having = [extra for extra, names in extras.items() if distribution in names]
    if having:
        extra_name = min(having, key=lambda extra: len(extras[extra]))  # the smallest one
        return f"'coxless {command}' needs the extra '{extra_name}': pip install 'coxless[{extra_name}]'"
    return f"'coxless {command}' cannot be loaded: the module {module!r} is not installed"


@click.group(
    cls=_Commands, context_settings={"help_option_names": ["-h", "--help"], "token_normalize_func": _usual_spelling}
)
@click.version_option(package_name="coxless", message="%(package)s %(version)s")
def main() -> None:
    """Fault-tolerant iterations for PyTorch training jobs.

    The ranks agree through a key-value store on which iteration comes next and which ranks take part in it. There is
    no coordinator.
    """


@main.command()
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="The only address to listen on; 0.0.0.0: all addresses.",
)
@click.option(
    "--port",
    default=29400,
    show_default=True,
    type=click.IntRange(0, 65535),
    help="Port to listen on; 0: any free one.",
)
@click.option(
    "--log-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File for the server's log messages; without it they are discarded.",
)
def serve(host: str, port: int, log_file: Path | None) -> None:
    """Run a store server until Ctrl-C or SIGTERM.

    When the server is ready, it prints one line of JSON: {"event": "ready", "host": …, "port": …, "pid": …}.

    There is no password: anyone who can reach the address can read and change the whole store.
    """
    from coxless import errors
    from coxless.stores import server

    try:
        server.serve(host, port, log_file=log_file)
    except errors.CoxlessError as error:
        raise click.ClickException(str(error)) from None


@main.command()
@click.argument("address", cls=_Argument, envvar="COXLESS_STORE")
@click.option("--watch", "-w", is_flag=True, help="Look again and again, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON; with --watch an object in each line.")
def status(address: str, watch: bool, as_json: bool) -> None:
    """Show what a running crew does, and whom it waits for.

    ADDRESS is that of its store, as for 'coxless run --store'; 'coxless run' prints it when it starts a store. Without
    it, COXLESS_STORE is taken.

    This only reads. It looks for a second, or for up to ten to tell which ranks are silent. The exit code is 1 if the
    store cannot be reached, or if no crew has used it.
    """
    from coxless import errors
    from coxless.protocol.text import printable
    from coxless.status import command

    try:
        sys.exit(command.status(address, watch=watch, as_json=as_json))
    except errors.CoxlessError as error:
        raise click.ClickException(printable(str(error), lines=True)) from None
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    except KeyboardInterrupt:
        sys.exit(130)


_EXIT_CODES = """\b
Exit code:
  0    every rank ended with 0
  1    a rank failed and was not restarted, or the store was lost
  2    wrong usage, or the run could not be started
  129  stopped by SIGHUP (the terminal was closed; ignored under nohup)
  130  stopped by Ctrl-C
  143  stopped by SIGTERM
  137  stopped by one of these, and a rank was killed because it
       had not ended after --grace seconds
"""


@main.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False}, epilog=_EXIT_CODES)
@click.option(
    "--ranks", "-n", type=click.IntRange(min=1), required=True, help="Number of ranks to run on this machine."
)
@click.option(
    "--first-rank", type=click.IntRange(min=0), default=0, show_default=True, help="The lowest rank on this machine."
)
@click.option(
    "--world-size", type=click.IntRange(min=1), help="Number of ranks on all machines.  [default: first rank + ranks]"
)
@click.option(
    "--store",
    metavar="ADDRESS",
    cls=_Option,
    envvar="COXLESS_STORE",
    show_envvar=True,
    help="The store to use: HOST:PORT (of 'coxless serve'), etcd://HOST:2379,…/RUN or file:///PATH. "
    "Without it, a store server is started for this run.",
)
@click.option(
    "--run-id",
    metavar="NAME",
    cls=_Option,
    envvar="COXLESS_RUN_ID",
    show_envvar=True,
    help="Name of the run. Use the same name on all machines and for every restart of the job. "
    "A store that another run uses is refused.  [default: the ID of the SLURM job, or a new name]",
)
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="Address of the store server that is started, and of --metrics-port; 0.0.0.0: all addresses.",
)
@click.option(
    "--port",
    default=0,
    type=click.IntRange(0, 65535),
    help="Port of the store server that is started; 0: any free one.",
)
@click.option(
    "--restarts",
    type=click.IntRange(min=0),
    default=3,
    show_default=True,
    help="Maximum number of restarts of a rank within --restart-window.",
)
@click.option(
    "--restart-window",
    type=click.FloatRange(min=0, min_open=True),
    callback=_as_time,
    default=3600,
    show_default=True,
    help="Seconds for which a restart counts. Older ones do not use up --restarts.",
)
@click.option(
    "--backoff",
    type=click.FloatRange(min=0),
    callback=_as_time,
    default=0.5,
    show_default=True,
    help="Seconds before the first restart in a window; doubles with each further one, up to 30.",
)
@click.option(
    "--grace",
    type=click.FloatRange(min=0),
    callback=_as_time,
    default=10,
    show_default=True,
    help="Seconds between SIGTERM and SIGKILL when the run is stopped.",
)
@click.option("--min-ranks", metavar="N", help="Train only while at least so many ranks take part.")
@click.option("--heartbeat-interval", metavar="SECONDS", help="Time between two heartbeats of a rank.")
@click.option("--heartbeat-timeout", metavar="SECONDS", help="A rank without a heartbeat for so long is left behind.")
@click.option("--join-timeout", metavar="SECONDS", help="How long the first iteration waits for all ranks.")
@click.option(
    "--advance-timeout", metavar="SECONDS", help="How long a rank waits for the next iteration before it fails."
)
@click.option(
    "--stall-timeout", metavar="SECONDS", help="A rank whose training loop hangs for so long stops its heartbeats."
)
@click.option("--collective-timeout", metavar="SECONDS", help="How long a collective may take.")
@click.option(
    "--rejoin-timeout",
    metavar="SECONDS",
    help="How long the others wait for a rank that is being restarted, where they need it.  "
    "[default: 60; 0 with --restarts 0]",
)
@click.option("--checkpoint", metavar="FOLDER", help="Save checkpoints in this folder, and go on from the newest one.")
@click.option(
    "--events",
    metavar="FILE",
    cls=_Option,
    envvar="COXLESS_EVENTS",
    show_envvar=True,
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Append what happens to the run and its ranks to this file, as lines of JSON.",
)
@click.option(
    "--metrics-port",
    type=click.IntRange(0, 65535),
    help="Serve the metrics of all ranks here for Prometheus; 0: any free port.",
)
@click.option("--module", "-m", is_flag=True, help="SCRIPT is the name of a Python module.")
@click.option("--no-python", is_flag=True, help="SCRIPT is any program, not a Python script.")
@click.option("--quiet", "-q", is_flag=True, help="Do not print when ranks start, end and restart.")
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(
    ranks: int,
    first_rank: int,
    world_size: int | None,
    store: str | None,
    run_id: str | None,
    host: str,
    port: int,
    restarts: int,
    restart_window: timedelta,
    backoff: timedelta,
    grace: timedelta,
    events: Path | None,
    metrics_port: int | None,
    module: bool,
    no_python: bool,
    quiet: bool,
    script: str,
    arguments: tuple[str, ...],
    **settings: str | None,
) -> None:
    """Run SCRIPT as several ranks, and restart the ranks that fail.

    Each rank gets the environment variables that torchrun sets, and COXLESS_STORE. When a rank dies it is marked dead
    at once, so that the others continue without waiting for the heartbeat timeout. Every line that a rank prints gets
    a prefix: "[rank 2] …".

    --min-ranks, the intervals and timeouts, and --checkpoint win over what the script says. They reach it as
    COXLESS_MIN_RANKS and so on.

    To stop the run, each rank gets SIGTERM. A second Ctrl-C kills all ranks. SIGUSR1 and SIGUSR2 are forwarded to the
    ranks; a rank that does not handle them ends.
    """
    # Check the arguments before the import of torch, which takes seconds.
    if no_python and shutil.which(script) is None:
        raise click.UsageError(f"there is no program {script!r}")
    if not no_python and not module and not Path(script).is_file():
        raise click.UsageError(f"there is no file {script!r}; to run a module, add -m")
    if not no_python and not module and script.endswith(".py"):
        _refuse_bad_syntax(Path(script))
    if events is not None:
        try:
            events.open("a").close()
        except OSError as error:
            raise click.UsageError(f"cannot write to {str(events)!r}: {error.strerror}") from None
        os.environ["COXLESS_EVENTS"] = str(events.resolve())  # for this process and its ranks
    command = [script, *arguments]
    if not no_python:
        command = [sys.executable, *(["-m"] if module else []), *command]

    try:
        from coxless import errors
        from coxless.launcher import supervisor
        from coxless.metrics import serving
        from coxless.metrics.catalogue import RUN
        from coxless.metrics.counts import COUNTS
        from coxless.protocol.text import printable
    except KeyboardInterrupt:  # from here on `run` handles the signal
        sys.exit(130)
    chosen = _variables(settings, world_size or first_rank + ranks)
    try:
        with contextlib.ExitStack() as served:
            environment: dict[str, str] = {}
            if metrics_port is not None:
                where, environment = served.enter_context(serving.served_run(metrics_port, host))
                if where is not None and not quiet:
                    click.echo(f"[coxless] metrics: {where}", err=True)
            crew = supervisor.Supervisor(
                command,
                ranks=ranks,
                first_rank=first_rank,
                world_size=world_size,
                store=store,
                host=host,
                port=port,
                restart=supervisor.backoff(restarts, first=backoff, window=restart_window),
                environment=environment | chosen,
                on_event=None if quiet else _report,
                grace=grace,
                run_id=run_id,
            )
            if crew.run_id:  # else the ranks will tell
                COUNTS.tell(RUN, None, label=crew.run_id)
            code = crew.run(handle_signals=True)
    except (errors.CoxlessError, ValueError, OSError) as error:
        click.echo(printable(f"Error: {error}", lines=True), err=True)
        sys.exit(2)
    if crew.rescued is not None:
        folder = shlex.quote(str(crew.rescued))
        click.echo(
            f"[coxless] the training state is saved in {folder}: to go on from it, add --checkpoint {folder}", err=True
        )
    sys.exit(code)


def _variables(settings: dict[str, str | None], world_size: int) -> dict[str, str]:
    """The variables for these flags. They are checked with the inherited ones: one error, not one from each rank."""
    from coxless.runtime import config

    flags = {f"COXLESS_{name.upper()}": text for name, text in settings.items() if text is not None}
    together = config.Settings({**os.environ, **flags}, flags=flags)
    try:
        if config.MIN_RANKS in flags:  # the variable may count the ranks of several hosts (coxless.hosts)
            together.min_ranks(1, world_size)
        together.check()
        folder = together.checkpoint()
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return flags if folder is None else flags | {config.CHECKPOINT: str(folder)}


def _refuse_bad_syntax(script: Path) -> None:
    """Exit if the script is not valid Python: one error here, instead of one from each rank and each restart."""
    try:
        with warnings.catch_warnings(action="ignore"):
            compile(script.read_bytes(), str(script), "exec", dont_inherit=True)
    except SyntaxError as error:
        click.echo("".join(traceback.format_exception_only(error)), err=True, nl=False)
        sys.exit(2)
    except ValueError as error:
        click.echo(f"Error: {script}: {error}", err=True)
        sys.exit(2)


def _report(event: "supervisor.Event") -> None:
    if event.code != 0:  # exit code 0 is followed by "finished"
        click.echo(f"[coxless] {event}", err=True)
