"""What happens to a crew, as events with stable names and fields: for programs that read logs, and for the metrics.

An event is a log record as any other, with two more attributes: `record.event`, its name, and `record.details`, a dict.
If COXLESS_EVENTS names a file, the event is also a line of JSON there. Many processes may write to one file.

Format:
    `coxless run --events FILE`, or `COXLESS_EVENTS=FILE` under another launcher, appends one JSON object for each
    event. It has `time`, `event`, `rank`, `pid`, `message` and the event's own fields. Several processes may share the
    file. In a job with savepoints the launcher writes the events about savepoints and checkpoints, with a `rank` of
    null. The ranks also log their events, mostly at INFO, in records with the attributes `event` and `details`.
"""

import json
import logging
import os
import time
from collections.abc import Callable, Mapping
from typing import Any

from coxless.protocol.variables import path_variable

EVENTS = {
    "epoch_began": "A new list of participants holds: ranks have joined or left, or an update has failed. `seconds`: "
    "how long this rank was in `advance` for it.",
    "left_behind": "The others have gone on without this rank, and it comes back.",
    "suspected": "This rank takes another one, `suspect`, for dead: it was silent, or its connection was closed.",
    "waiting": "This rank waits for another one, `suspect`, whose heartbeats go on while its loop has not called the "
    "crew for `seconds`.",
    "evicted": "This rank goes on without another one, `suspect`, that is alive. `cause`: `hung`, `cut_off` or "
    "`failing`.",
    "link_down": "The probes of this rank do not reach the ranks in `peers`.",
    "quarantined": "This rank is why attempts fail, and stays out for `seconds` at least. `cause`: as of `evicted`.",
    "straggler": "In every `step` (s) the others wait `seconds` for one rank, `suspect`, on `host`.",
    "superseded": "A newer process of this rank has replaced this one, which ends.",
    "update_skipped": "The update at a position is skipped: its gradients are not finite, or no rank has any.",
    "update_failed": "The update of an iteration does not count: a rank voted so, or none that made it is left.",
    "attempt_failed": "A step of `DataParallel` failed on this rank, with the reason.",
    "recovered": "`DataParallel` can train again after a failure, or after a rank has joined. The seconds of each "
    "part: `detection` (in the collective that failed), `agreement` (in `advance`), `group` (making the process "
    "group), `transfer` (sending or receiving the state).",
    "state_received": "This rank got the state of the training from another one.",
    "checkpoint_saved": "This rank has written a checkpoint.",
    "checkpoint_failed": "A checkpoint could not be written.",
    "checkpoint_loaded": "This rank brings the state of a checkpoint.",
    "savepoint_committed": "`coxless run` has the state of all ranks at a `position`: `size` bytes, for which the "
    "slowest rank has paused `seconds`.",
    "savepoint_failed": "A savepoint was not taken, for a `reason`. Another one is tried.",
    "savepoint_resumed": "After a fault all ranks train again, from a `position`. The pause has taken `seconds`, and "
    "`repeated` steps are made again.",
    "resume_checked": "A resume at a `position` was compared with the first run. `result`: `exact`, "
    "`close`, `unchecked`, or `amended` if it has changed saved state on purpose. The `reason` says what "
    "was compared.",
    "resume_differs": "That step is another than in the first run on this rank. The `reason` says how.",
    "drill": "The job has resumed at a `position` after the kill of `--drill`. `result`: as of `resume_checked`, or "
    "`differs`. `seconds` and `repeated`: as of `savepoint_resumed`.",
    "rank_failed": "A rank that keeps savepoints is why all ranks end, for a `reason`, at a `position`. The last "
    "`savepoint` has that position, and an `age` (s).",
    "rank_stalled": "In a job with savepoints one rank, `suspect`, on `host`, has made no step for `seconds` at a "
    "`position`. It is reported, and not restarted.",
    "replicas_differ": "At the savepoint of a `position`, the DDP parameters of a rank, `suspect`, on `host`, are not "
    "those of the others.",
    "machine_lost": "The launcher on a `host` is gone, in a job with savepoints.",
    "machine_left": "The launcher on a `host` has handed its state over: left out for a `reason`, or stopped.",
    "savepoint_lost": "No machine has a part of the last savepoint, so a checkpoint is used.",
    "job_waiting": "A job with savepoints waits for machines, for a `reason`.",
    "job_starting": "The machines of a job with savepoints start `world_size` ranks, from a `position`. `job` and "
    "`plan` name that start on all of them.",
    "store_away": "The store does not answer this rank.",
    "store_back": "The store answers again.",
    "store_nearly_full": "etcd's database is near its quota, at which it refuses every write.",
    "store_restored": "The store had lost its data, and this rank has restored the latest iteration.",
    "loop_stalled": "The training loop has not called the crew for the `stall_timeout`, so the heartbeats end.",
    "loop_resumed": "The training loop goes on, and so do the heartbeats.",
    "rank_started": "`coxless run` has started a rank.",
    "rank_exited": "The process of a rank has ended, by `code` or by `signal`.",
    "rank_hung": "The crew has gone on without a process that hangs, and `coxless run` ends it.",
    "rank_replaced": "Another launcher has taken the rank over. This one does not restart it.",
    "rank_marked_dead": "The others know that the process has ended.",
    "rank_restarted": "The rank has a new process.",
    "rank_gave_up": "The rank will not be restarted.",
    "rank_finished": "The rank has ended with exit code 0.",
    "store_started": "`coxless run` has started its store server.",
    "store_died": "The store server has ended.",
    "store_restarted": "The store server runs again, empty.",
    "store_lost": "The store server cannot be restarted, and the run ends.",
    "standby_ready": "The standby of `coxless run` has done its imports: restarts are warm.",
    "standby_lost": "The standby has ended or is of no use: restarts are cold, until another one is ready.",
    "run_regrouping": "A script on plain torch.distributed has lost a rank, and all ranks are restarted.",
    "run_stopping": "`coxless run` ends its ranks, because it was told to.",
}
"""Every event, and what it means."""

FILE = "COXLESS_EVENTS"

listeners: list[Callable[[str, Mapping[str, Any]], None]] = []
"""Called with the name and the details of each event of this process. `coxless.metrics` counts them."""

_logger = logging.getLogger(__name__)
_failed: set[str] = set()
"""The files that could not be written. The log says so once."""


def happened(
    event: str,
    logger: logging.Logger,
    level: int,
    message: str,
    *arguments: object,
    rank: int | None = None,
    **details: object,
) -> None:
    """Log an event, and write it to the file of events if there is one.

    Args:
        event: Its name, one of `EVENTS`.
        logger: Where it is logged.
        level: The level of the log record. The file gets events of every level.
        message: For people, with the arguments that follow, as in `logger.info`.
        arguments: Those of the message.
        rank: Whom it happened to; None: the store, the run, or a process that its `pid` tells.
        details: The fields of the event. `pid` is this process unless it is given.
    """
    details = {"rank": rank, "pid": os.getpid(), **details}
    logger.log(level, message, *arguments, extra={"event": event, "details": details}, stacklevel=2)
    for listener in listeners:
        listener(event, details)
    path = path_variable(FILE, os.environ)
    if path:
        told = message % arguments if arguments else message
        _write(path, {"time": round(time.time(), 3), "event": event, **details, "message": told})


def _write(path: str, fields: dict[str, object]) -> None:
    line = json.dumps(fields, separators=(",", ":")).encode() + b"\n"
    try:
        # Opened for each event, since they are rare: so the file can be moved away, and no fork inherits it.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        try:
            os.write(descriptor, line)  # one call, so that no other process writes in between
        finally:
            os.close(descriptor)
    except OSError as error:  # it must not stop the training
        if path not in _failed:
            _failed.add(path)
            _logger.warning("events cannot be written to %s: %s", path, error.strerror or error)
