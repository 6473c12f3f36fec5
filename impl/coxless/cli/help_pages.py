"""The groups of options in the help of `coxless run` and `coxless doctor`."""

from collections.abc import Mapping

import click

from coxless.cli.grouped_help import Page
from coxless.launcher.placement import torchrun_flags

_MACHINES = {
    "On several machines": "--store --run-id --first-rank --world-size --host --port",
    "torchrun's flags": " ".join(f"--{name}" for name in torchrun_flags.PLACING | torchrun_flags.TRANSLATED),
}
_GROUPS = {
    "run": {
        "For any job": "--ranks --restarts --checkpoint --resume-from --allow-delayed-writes --module --no-python",
        "On the protocol (coxless.join, DataParallel)": "--min-ranks --heartbeat-timeout --heartbeat-interval "
        "--join-timeout --advance-timeout --sharded",
        "With savepoints (an existing script)": "--savepoints --savepoint-every --drill --state --exact "
        "--reset --checkpoint-interval --checkpoint-keep --checkpoint-keep-every --setup-timeout",
        "Hangs, restarts and stops": "--stall-timeout --collective-timeout --rejoin-timeout --restart-window --backoff "
        "--standby --no-standby --standby-import --standby-exclude --grace",
        "Logs and metrics": "--events --metrics-port --quiet --log-times",
        **_MACHINES,
    },
    "doctor": {
        "What to check": "--ranks --backend --device --checkpoint --join-timeout --collective-timeout",
        **_MACHINES,
    },
}
_COMMON = (
    *("--ranks", "--restarts", "--checkpoint", "--min-ranks", "--heartbeat-timeout", "--savepoints", "--drill"),
    *("--savepoint-every", "--store", "--first-rank", "--world-size", "--backend", "--device"),
)
_RUN = (
    "Run SCRIPT as several ranks, and restart the ranks that fail. On the protocol, the other ranks go on meanwhile. "
    "With savepoints, which are checkpoints in host memory, all ranks resume from the last one.\n\n"
    "torchrun's flags work here too, such as --nnodes and --nproc-per-node."
)


def page_of(command: click.Command, given: Mapping[str, str]) -> Page:
    """Return the help of `run` or `doctor`, which is the same for all arguments."""
    groups = {title: flags.split() for title, flags in _GROUPS[command.name or ""].items()}
    return Page("", _RUN if command.name == "run" else command.help or "", command.help or "", groups, _COMMON)
