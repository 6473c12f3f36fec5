"""`coxless run`."""

import contextlib
import difflib
import gc
import logging
import os
import re
import shlex
import shutil
import sys
import traceback
import warnings
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coxless._internal.garbage import no_garbage_collection
from coxless._internal.patching import replaced
from coxless.cli.checkpoint_folder import hint_about, is_of_data_parallel, refuse_unfit
from coxless.cli.launch_commands import no_such_script
from coxless.cli.log import Log, drop_unwritable_output
from coxless.cli.parameters import VariableOption, as_time
from coxless.cli.placement_options import placed, placement_options
from coxless.cli.script_source import has_savepoints, keeps_savepoints, trains_on_a_crew, uses_coxless
from coxless.errors import CoxlessError
from coxless.launcher.affinity import numa_variables
from coxless.protocol.text import printable
from coxless.protocol.variables import variable
from coxless.stores.server import spawn_server

if TYPE_CHECKING:
    from coxless.launcher import supervisor
    from coxless.launcher.extension import Extension, Launch
    from coxless.launcher.placement import Placement
    from coxless.launcher.rendezvous import Place


_STABLE = timedelta(seconds=5)
"""A process that has run for so long is not in a loop of crashes."""

_BOOTSTRAP = "-mcoxless.savepoints.trainers.bootstrap"
"""One word, since the supervisor takes the first one that is no option for the script's name."""

_MISPLACED = "the script gets {0}, and coxless does not: its own flags go before {1}"

_EXIT_CODES = """\b
Exit code:
  0    every rank ended with 0
  1    a rank failed and was not restarted, the store was lost, or
       the checkpoint folder has not confirmed the last state
  2    wrong usage, or the run could not be started
  129  stopped by SIGHUP (the terminal was closed; ignored under nohup)
  130  stopped by Ctrl-C
  143  stopped by SIGTERM
  137  stopped by one of these, and a rank was killed because it
       had not ended after --grace seconds
"""


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False}, epilog=_EXIT_CODES)
@placement_options
@click.option(
    "--sharded",
    is_flag=True,
    help="Run this machine's ranks as one host, for a script that calls coxless.hosts.join_from_env(). A script with "
    "savepoints does not need it.",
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
    callback=as_time,
    default=3600,
    show_default=True,
    help="Only the restarts within this many seconds count against --restarts.",
)
@click.option(
    "--backoff",
    type=click.FloatRange(min=0),
    callback=as_time,
    default=0.5,
    show_default=True,
    help="Seconds before the first restart in a window; doubles with each further one, up to 30. Unless it is "
    "given, a rank that has run for 5 seconds is restarted at once.",
)
@click.option(
    "--standby",
    is_flag=True,
    help="Start the standby with the ranks. It is a process that has imported torch and coxless, and restarted ranks "
    "are forked from it.  [default: once the job has trained for 5 s, or for 60 s if no core is idle, and if 1 GiB of "
    "memory is free]",
)
@click.option("--no-standby", is_flag=True, help="Restart each rank in a new Python process, never from a standby.")
@click.option(
    "--standby-import",
    metavar="MODULE",
    multiple=True,
    help="Also preload this module in the standby. It is then imported before the first line of a restarted script.",
)
@click.option(
    "--standby-exclude", metavar="MODULE", multiple=True, help="Do not preload this module or package in the standby."
)
@click.option(
    "--grace",
    type=click.FloatRange(min=0),
    callback=as_time,
    help="Seconds between SIGTERM and SIGKILL when the run is stopped.  [default: 10, and longer while the training "
    "state is being saved]",
)
@click.option("--min-ranks", metavar="N", help="Train only while at least N ranks take part.")
@click.option("--heartbeat-interval", metavar="SECONDS", help="Time between two heartbeats of a rank.")
@click.option(
    "--heartbeat-timeout", metavar="SECONDS", help="Treat a rank as dead after this long without a heartbeat."
)
@click.option("--join-timeout", metavar="SECONDS", help="How long the first iteration waits for all ranks.")
@click.option(
    "--advance-timeout", metavar="SECONDS", help="How long a rank waits for the next iteration before it fails."
)
@click.option(
    "--stall-timeout",
    metavar="SECONDS",
    help="Treat a rank as hung if its training loop makes no progress for this long: its heartbeats stop.",
)
@click.option("--collective-timeout", metavar="SECONDS", help="How long a collective may take.")
@click.option(
    "--setup-timeout",
    metavar="SECONDS",
    help="With savepoints: treat a rank as hung if it has not reached its training loop after this long.  "
    "[default: after a restart, 5 times the first set-up, and at least 60]",
)
@click.option(
    "--rejoin-timeout",
    metavar="SECONDS",
    help="How long the other ranks wait for a lost rank or machine to come back, where they need it.  "
    "[default: 60; 0 with --restarts 0]",
)
@click.option(
    "--checkpoint",
    metavar="FOLDER",
    help="Save checkpoints in this folder or URL (s3://, gs://), and resume from the newest one.",
)
@click.option(
    "--checkpoint-interval",
    metavar="SECONDS",
    help="With savepoints: the time between two checkpoints. One is also written at the end.  "
    "[default: a pause 9 times as long as the last write, and at most 600]",
)
@click.option("--checkpoint-keep", metavar="N", help="With savepoints: keep the newest N checkpoints.  [default: 3]")
@click.option(
    "--checkpoint-keep-every",
    metavar="STEPS",
    help="With savepoints: also write a checkpoint at each multiple of STEPS, and never delete it.",
)
@click.option(
    "--allow-delayed-writes",
    is_flag=True,
    help="Accept a checkpoint folder that uploads its files late, such as a mount of rclone. A lost machine can then "
    "leave no checkpoint.",
)
@click.option(
    "--resume-from",
    metavar="STEP[:LABEL]",
    help="Roll back to this checkpoint, and keep the later ones. Each value is applied once, "
    "so the same command can be requeued. A new LABEL rolls back again.",
)
@click.option(
    "--reset",
    metavar="NAME",
    multiple=True,
    help="When a new launch resumes, do not restore this variable or attribute: keep the value that the script builds "
    "now.",
)
@click.option(
    "--savepoints",
    is_flag=True,
    help="Take savepoints of the Trainer of transformers or Lightning in an unmodified SCRIPT. Also give it if SCRIPT "
    "calls coxless.track() where the launcher cannot see that in its source.",
)
@click.option(
    "--savepoint-every",
    metavar="N",
    help="Take a savepoint every N steps of coxless.track() or a Trainer. DataParallel takes none.  "
    "[default: chosen from a savepoint's cost and the rate of failures]",
)
@click.option(
    "--state",
    metavar="inferred|explicit",
    help="What a savepoint holds. explicit: only what coxless.track() was given or a Trainer would save, the positions "
    "of the loops and the global RNG states. inferred: also the variables that the loops change.  [default: inferred]",
)
@click.option(
    "--exact/--allow-inexact",
    default=None,
    help="A job ends, with its state saved, if a resume differs from the first run or would do so, or if DDP's "
    "replicas differ. With --allow-inexact these are warnings.  [default: exact]",
)
@click.option(
    "--drill",
    is_flag=True,
    help="Test the recovery: kill rank 0 once, soon after the first savepoint, and report whether the resume was exact "
    "and what it cost. With --state explicit, also name each variable that the loops change and that is not tracked.",
)
@click.option(
    "--events",
    metavar="FILE",
    cls=VariableOption,
    envvar="COXLESS_EVENTS",
    show_envvar=True,
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Append what happens to the run and its ranks to this file, as lines of JSON.",
)
@click.option(
    "--metrics-port",
    type=click.IntRange(0, 65535),
    help="Serve the metrics of all ranks for Prometheus on this port; 0: any free one.",
)
@click.option("--module", "-m", is_flag=True, help="SCRIPT is the name of a Python module.")
@click.option("--no-python", is_flag=True, help="SCRIPT is any program, not a Python script.")
@click.option("--quiet", "-q", is_flag=True, help="Do not print when ranks start, end and restart.")
@click.option("--log-times", is_flag=True, help="Begin every line of output with the local time in ISO 8601.")
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(
    placement: Placement,
    sharded: bool,
    savepoints: bool,
    restarts: int,
    restart_window: timedelta,
    backoff: timedelta,
    standby: bool,
    no_standby: bool,
    standby_import: tuple[str, ...],
    standby_exclude: tuple[str, ...],
    grace: timedelta | None,
    reset: tuple[str, ...],
    allow_delayed_writes: bool,
    exact: bool | None,
    drill: bool,
    events: Path | None,
    metrics_port: int | None,
    module: bool,
    no_python: bool,
    quiet: bool,
    log_times: bool,
    script: str,
    arguments: tuple[str, ...],
    **settings: str | None,
) -> None:
    """Run SCRIPT as several ranks, and restart the ranks that fail.

    Each rank gets the environment variables that torchrun sets, and COXLESS_STORE. Every line that a rank prints gets a
    prefix: "[rank 2] …".

    When a rank dies, a script with savepoints (checkpoints in host memory) resumes from the last one. In a script that
    calls `coxless.join`, the rank is marked dead at once, so that the others continue without waiting for the heartbeat
    timeout.

    --min-ranks, the intervals and timeouts, and --checkpoint override the script's own settings. They reach it as
    COXLESS_MIN_RANKS and so on.

    torchrun's flags and `PET_` variables work here too. Without --ranks, SLURM's variables or the index of a Kubernetes
    Job tell which machine this is. A machine beyond --nnodes waits as a spare.

    To stop the run, each rank gets SIGTERM. A second Ctrl-C kills all ranks. SIGUSR1 and SIGUSR2 are forwarded to the
    ranks; a rank that does not handle them ends. Only the rank's own process gets a signal, not its DataLoader workers.
    """
    # Check the arguments before the import of torch, which takes seconds.
    if script.startswith("-") and not Path(script).is_file():
        _refuse_unknown_option(script)
    if no_python and shutil.which(script) is None:
        raise click.UsageError(f"there is no program {script!r}")
    if not no_python and not module and not Path(script).is_file():
        raise click.UsageError(no_such_script(script, arguments))
    if not no_python and not module and script.endswith(".py"):
        _refuse_bad_syntax(Path(script))
    if no_standby and (standby or standby_import or standby_exclude):
        raise click.UsageError("--no-standby contradicts the other --standby flags: leave out one or the other")
    if (standby or standby_import) and no_python:
        raise click.UsageError("--standby needs a Python script or module: leave out --no-python, or --standby")
    as_host = sharded and not (savepoints or (not no_python and has_savepoints(script, module=module, folders=_path())))
    if as_host:
        _refuse_no_replica(placement)
    if events is not None:
        try:
            events.open("a").close()
        except OSError as error:
            raise click.UsageError(f"cannot write to {str(events)!r}: {error.strerror}") from None
        os.environ["COXLESS_EVENTS"] = str(events.resolve())  # for this process and its ranks
    command = [script, *arguments]
    if not no_python:
        command = [sys.executable, *([_BOOTSTRAP] if savepoints else []), *(["-m"] if module else []), *command]

    settings |= {"drill": "1" if drill else None, "reset": ";".join(reset) or None}
    settings["exact"] = None if exact is None else str(int(exact))
    settings["allow_delayed_writes"] = "1" if allow_delayed_writes else None
    log = Log(times=log_times)
    click.get_current_context().call_on_close(drop_unwritable_output)
    if misplaced := _misplaced_flags(script, arguments):
        log.say(_MISPLACED.format(", ".join(misplaced), printable(script)))
    inherited = {name for name in placement.defaults if variable(name, os.environ)}
    defaults = {name: text for name, text in placement.defaults.items() if name not in inherited}
    restarts = restarts if placement.restarts is None else placement.restarts
    own_backoff = click.get_current_context().get_parameter_source("backoff") is not click.core.ParameterSource.DEFAULT
    stable = None if own_backoff else _STABLE
    is_warm = standby or not (no_standby or restarts == 0)
    try:
        with contextlib.ExitStack() as served:
            served.enter_context(replaced(logging, "lastResort", log))  # warnings go among the lines of the ranks
            server = None
            if placement.store is None and placement.rendezvous is None and not as_host:
                server = served.enter_context(spawn_server(placement.host, placement.port))
            with no_garbage_collection():  # these import torch, and all that they make stays
                chosen = _variables(settings, placement.all_ranks, log)
                from coxless.launcher import supervisor
                from coxless.launcher.output import FoldedTracebacks
                from coxless.launcher.terminal.console import Console
                from coxless.metrics import serving
                from coxless.metrics.catalogue import RUN
                from coxless.metrics.counts import COUNTS
                from coxless.runtime.config import Settings

                extension = _savepoints()
                gc.freeze()  # or the next collections would visit all that
                served.callback(gc.unfreeze)

            if savepoints or (not no_python and keeps_savepoints(script, module=module, folders=_path())):
                chosen["COXLESS_USES_SAVEPOINTS"] = "1"
            is_on_a_crew = partial(trains_on_a_crew, script, module=module, folders=_path())
            chosen |= _for_a_rollback(chosen, lambda: as_host or (not no_python and is_on_a_crew()))
            warm = supervisor.Standby(standby_import, standby_exclude, automatic=not standby) if is_warm else None
            environment: dict[str, str] = {}
            if metrics_port is not None:
                where, environment = served.enter_context(serving.served_run(metrics_port, placement.host))
                if where is not None and not quiet:
                    log.say(f"metrics: {where}")
            if placement.numa_binding is not None:
                environment |= numa_variables(placement.numa_binding, placement.ranks)
            needy = [name for name in ("checkpoint", "savepoint_every", "state", "drill") if settings[name]]
            place: Place
            if savepoints:
                is_exact = Settings({**os.environ, **chosen}).exact()
                stop = (lambda: place.supervisors[-1].request_stop(1)) if is_exact else None
                environment |= served.enter_context(_watched_children(stop=stop))
            elif needy and (no_python or not uses_coxless(script, module=module, folders=_path())):
                environment |= served.enter_context(_watched_children("--" + needy[0].replace("_", "-")))
            place = served.enter_context(placed(placement, chosen, quiet=quiet, spares=True, command=command, log=log))

            def supervise(place: Place) -> int:
                with Console(log.stamp) as console, FoldedTracebacks(console.print_line) as on_line:
                    crew = (place.replica_supervisor if as_host else place.supervisor)(
                        command,
                        restart=supervisor.backoff(restarts, first=backoff, window=restart_window, stable=stable),
                        standby=warm,
                        extension=extension,
                        environment=environment | defaults | chosen,
                        on_line=on_line,
                        on_event=None if quiet else _Log(log),
                        grace=grace if placement.grace is None else placement.grace,
                    )
                    crew._console, crew._spawned_server = console, server
                    if crew.run_id and not as_host:  # else the ranks will tell
                        COUNTS.tell(RUN, None, label=crew.run_id)
                    return crew.run(handle_signals=True)

            code = place.run(supervise)
    except KeyboardInterrupt:  # before the supervisor handles the signal
        sys.exit(130)
    except (CoxlessError, ValueError, OSError) as error:
        click.echo(printable(f"Error: {error}", lines=True), err=True)
        sys.exit(2)
    if (rescued := place.supervisors[-1].rescued) is not None:
        folder = shlex.quote(str(rescued))
        way_out = f"to go on from it, add --checkpoint {folder}"
        log.say(f"the training state is saved in {folder} (flags go before the name of the script): {way_out}")
    sys.exit(code)


def _savepoints() -> Callable[[Launch], Extension] | None:
    """Import the launcher's extension for savepoints. None if their package is missing."""
    if find_spec("coxless.savepoints") is None:
        return None
    from coxless.savepoints.launcher.extension import Savepoints

    return Savepoints


def _variables(settings: dict[str, str | None], world_size: int, log: Log) -> dict[str, str]:
    """The variables for these flags. They are checked with the inherited ones: one error, not one from each rank."""
    from coxless.runtime import config
    from coxless.storage.objects import Url

    flags = {f"COXLESS_{name.upper()}": text for name, text in settings.items() if text is not None}
    together = config.Settings({**os.environ, **flags}, flags=flags)
    try:
        if config.MIN_RANKS in flags:  # the variable may count the ranks of several hosts (coxless.hosts)
            together.min_ranks(1, world_size)
        together.check()
        folder = together.checkpoint()
        if isinstance(folder, Url):
            folder.refuse_missing_bucket()
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if folder is None:
        return flags
    refuse_unfit(folder, allow_delayed_writes=together.allow_delayed_writes())
    if isinstance(folder, Path) and (hint := hint_about(folder)):
        log.say(hint)
    return flags | {config.CHECKPOINT: str(folder) if isinstance(folder, Path) else folder.with_credentials()}


def _for_a_rollback(chosen: dict[str, str], is_on_a_crew: Callable[[], bool]) -> dict[str, str]:
    """Declare savepoints for a rollback, which precedes the first start. `DataParallel` rolls back by itself."""
    from coxless.runtime.config import Settings

    settings = Settings({**os.environ, **chosen})
    if not (request := settings.resume_from()) or is_on_a_crew():
        return {}
    if (folder := settings.checkpoint()) is None:
        raise click.UsageError(f"--resume-from {request} needs the folder of that checkpoint: give --checkpoint")
    return {} if is_of_data_parallel(folder) else {"COXLESS_USES_SAVEPOINTS": "1"}


def _watched_children(
    flag: str = "", stop: Callable[[], None] | None = None
) -> contextlib.AbstractContextManager[dict[str, str]]:
    """Name a process that trains without savepoints. flag: one that has no effect then, without --savepoints."""
    from coxless.savepoints.trainers.children.advice import WITHOUT_THE_FLAG
    from coxless.savepoints.trainers.children.reports import watched_children

    return watched_children(instead=WITHOUT_THE_FLAG % flag if flag else "", stop=stop)


def _path() -> list[Path]:
    return [Path(each) for each in (variable("PYTHONPATH", os.environ) or "").split(os.pathsep) if each]


def _refuse_no_replica(placement: Placement) -> None:
    """With --sharded the job has to consist of machines of one size, which know that they belong together."""
    from coxless.runtime.run_identity import wanted_run

    if placement.first_rank % placement.ranks or placement.all_ranks % placement.ranks:
        raise click.UsageError(
            f"with --sharded each machine has the same number of ranks, but the first rank {placement.first_rank} and "
            f"the world size {placement.all_ranks} are not both multiples of {placement.ranks}: give --nnodes, "
            "--nproc-per-node and --node-rank"
        )
    if placement.alone:
        return
    if placement.store is None and placement.rendezvous is None:
        raise click.UsageError("the machines of a job with --sharded need one store: give --store, or --master-addr")
    try:
        named = wanted_run(placement.run_id).run
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if placement.store is not None and named is None:
        raise click.UsageError("with --sharded and --store the job needs a name: give each machine the same --run-id")


def _refuse_unknown_option(word: str) -> None:
    """Click takes an unknown option for SCRIPT. torchrun also takes abbreviations, so these get their full name."""
    name = word.partition("=")[0].replace("_", "-")
    known = [spelling for each in click.get_current_context().command.params for spelling in each.opts]
    similar = [each for each in known if each.startswith(name)] or difflib.get_close_matches(name, known, cutoff=0.75)
    raise click.NoSuchOption(printable(name), possibilities=similar[:3])


def _misplaced_flags(script: str, arguments: tuple[str, ...]) -> list[str]:
    """Return the flags of this command that stand only behind the script's name, unless its source has them too."""
    context, text = click.get_current_context(), b""
    given = click.core.ParameterSource.COMMANDLINE
    unused = [each for each in context.command.params if context.get_parameter_source(each.name or "") is not given]
    ours = {name.replace("_", "-") for each in unused for name in each.opts if name.startswith("--")}
    flags = [flag for word in arguments if (flag := word.partition("=")[0]).replace("_", "-") in ours]
    with contextlib.suppress(OSError):  # a module, or a program on the PATH
        text = Path(script).read_bytes() if flags else b""
    return [flag for flag in dict.fromkeys(flags) if not re.search(rf"[\"']{flag}[\"']".encode(), text)]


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


class _Log:
    """Prints the events. Of those that come again and again it prints one a minute."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._printed: dict[str, float] = {}
        self._stopping = False
        self._checkpoint: supervisor.Event | None = None
        """The newest one, if it was not printed."""
        self._later_savepoints = 0

    def __call__(self, event: supervisor.Event) -> None:
        name = event.name
        self._stopping |= name in ("run_stopping", "rank_finished", "rank_gave_up")
        self._later_savepoints += name == "savepoint_committed"
        # After a few savepoints another machine may have committed a later checkpoint, and pruned this one.
        if name == "checkpoint_saved" or self._later_savepoints > 1:
            self._checkpoint, self._later_savepoints = None, 0
        elif self._stopping and self._checkpoint is not None:
            self(self._checkpoint)
        if event.code == 0 or name in ("savepoint_failed", "checkpoint_failed", "resume_differs"):
            return  # "finished" follows; a failure that matters is a warning
        if name == "rank_marked_dead" or (name == "store_started" and event.replica is not None):
            return  # the ranks log the drop; only the job's store is of use to `coxless status`
        if name in ("savepoint_committed", "checkpoint_saved") and not self._stopping:
            if event.at < self._printed.get(name, -60.0) + 60.0:
                self._checkpoint = event if name == "checkpoint_saved" else self._checkpoint
                return
            self._printed[name] = event.at
        self._log.say(event)
