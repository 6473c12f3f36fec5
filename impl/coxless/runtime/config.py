"""The settings of a rank, from arguments and environment variables, and their validation.

A bad value raises one clear error before anything uses the store.

Variables:
    A blank variable counts as unset, and a bad value is an error that names it. Durations are in seconds, a switch is
    `1`, and the names in `COXLESS_RESET` are joined by `;`. The variable of a flag overrides the script's argument.

    - `COXLESS_AUTH_TOKEN`, `COXLESS_AUTH_TOKEN_PATH`: the job's token, or a file that holds it. An empty one is an
      error. Without either, the secret is the file `coxless/key` in `XDG_CONFIG_HOME`, or else in `HOME`'s `.config`.
    - `COXLESS_TRACE`: the folder for a recording.
    - `COXLESS_TRACE_LIMIT`: the most bytes of one file of a recording, such as `500000` or `1.5GiB`; by default `64M`.
    - `COXLESS_FAULT`: **kills or freezes the rank** at a fault point, for tests: `arrive@40`, or `stop@arrive@40`.
    - `COXLESS_FINISHED_TRAININGS`: for some checkpoints of the removed decorator. An error asks for it.
    - `COXLESS_ETCD`: the etcd program for tests.
    - `MASTER_ADDR`, `MASTER_PORT`, `RANK`, `WORLD_SIZE`: `coxless.join` reads them as torchrun sets them.
    - `PET_*`, `SLURM_NODEID`, `SLURM_STEP_NUM_NODES` and the like, `JOB_COMPLETION_INDEX`: they tell `coxless run`
      which machine this is.
    - `GLOO_SOCKET_IFNAME`: the network interface for Gloo, and for the probes of the links between ranks.
"""

import logging
import os
import re
import threading
from collections.abc import Callable, Collection, Mapping, MutableMapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coxless.protocol import variables
from coxless.protocol.values import MOST_RANKS

if TYPE_CHECKING:
    from coxless.storage.objects import Url

logger = logging.getLogger(__name__)

LONGEST_PATIENCE = timedelta(seconds=0.5)

MIN_RANKS = "COXLESS_MIN_RANKS"
ALLOW_DELAYED_WRITES = "COXLESS_ALLOW_DELAYED_WRITES"
CHECKPOINT = "COXLESS_CHECKPOINT"
CHECKPOINT_INTERVAL = "COXLESS_CHECKPOINT_INTERVAL"
CHECKPOINT_KEEP = "COXLESS_CHECKPOINT_KEEP"
CHECKPOINT_KEEP_EVERY = "COXLESS_CHECKPOINT_KEEP_EVERY"
COLLECTIVE_TIMEOUT = "COXLESS_COLLECTIVE_TIMEOUT"
DRILL = "COXLESS_DRILL"
EXACT = "COXLESS_EXACT"
JOIN_TIMEOUT = "COXLESS_JOIN_TIMEOUT"
REJOIN_TIMEOUT = "COXLESS_REJOIN_TIMEOUT"
RESCUE = "COXLESS_RESCUE"
RESET = "COXLESS_RESET"
RESUME_FROM = "COXLESS_RESUME_FROM"
SAVEPOINT_EVERY = "COXLESS_SAVEPOINT_EVERY"
SETUP_TIMEOUT = "COXLESS_SETUP_TIMEOUT"
STALL_TIMEOUT = "COXLESS_STALL_TIMEOUT"
STATE = "COXLESS_STATE"
_TIMING_VARIABLES = {
    "heartbeat_interval": "COXLESS_HEARTBEAT_INTERVAL",
    "heartbeat_timeout": "COXLESS_HEARTBEAT_TIMEOUT",
    "join_timeout": JOIN_TIMEOUT,
    "timeout": "COXLESS_ADVANCE_TIMEOUT",
    "stall_timeout": STALL_TIMEOUT,
}
_LONGER_THAN_A_BEAT = ("heartbeat_timeout", "stall_timeout")
_BEATS_IN_A_TIMEOUT = 6  # as with the defaults of `join`
_MOST_SECONDS = 1e9  # a wait of ten times as long overflows the clocks of Python and Gloo


@dataclass(frozen=True, slots=True)
class Timing:
    """The intervals and timeouts of one rank: for heartbeats, for joining, and for agreeing on the next iteration.

    heartbeat_interval must be shorter than heartbeat_timeout, and patience (the wait at a barrier before checking who
    is missing) shorter than timeout (the limit of one `Crew.advance` call).

    heartbeat_timeout and join_timeout should usually be shorter than timeout too, or `advance` times out before it may
    go on without the missing ranks. A warning or the timeout's error says so. Longer values are allowed, since `coxless
    run` reports dead ranks at once, and a timed-out `advance` can be called again to continue.

    Raises:
        ValueError: A duration is not allowed, or two do not fit together.
        TypeError: A duration is not a timedelta.
    """

    heartbeat_interval: timedelta
    """How often a rank sends a heartbeat."""
    heartbeat_timeout: timedelta
    """A member is suspected after so long without a new heartbeat, unless a supervisor has marked it dead before."""
    patience: timedelta
    """The longest time that a rank waits at a barrier before it checks who is missing."""
    join_timeout: timedelta
    """How long the first iteration waits for ranks that have never joined."""
    timeout: timedelta
    """How long one advance may take in all before it raises IterationTimeoutError or StoreUnreachableError."""
    stall_timeout: timedelta | None = None
    """This rank's heartbeats end after so long without a call of `advance`, `vote`, `trouble` or `send_heartbeat`. So
    the others can go on, a heartbeat timeout later, without a rank whose training loop hangs. It must be longer than
    heartbeat_interval, and longer than any step, evaluation or checkpoint takes. None means never."""

    def __post_init__(self) -> None:
        for name in ("heartbeat_interval", "heartbeat_timeout", "patience", "join_timeout", "timeout", "stall_timeout"):
            value = getattr(self, name)
            if name == "stall_timeout" and value is None:
                continue
            check_duration(name, value)
        if self.patience > LONGEST_PATIENCE:
            raise ValueError(
                f"patience must be at most {LONGEST_PATIENCE}, not {self.patience}: "
                "a wait in the store cannot be interrupted"
            )
        _ordered(
            self, "heartbeat_interval", "heartbeat_timeout", "or a live rank would be taken for dead between two beats"
        )
        _ordered(self, "patience", "timeout", "or every advance would time out before it could check who is missing")
        if self.stall_timeout is not None:
            _ordered(
                self, "heartbeat_interval", "stall_timeout", "or a loop that goes on would be taken for one that hangs"
            )
        if self.heartbeat_timeout >= self.timeout:
            logger.warning(
                "heartbeat_timeout (%s) is not shorter than timeout (%s): an advance times out before it may leave "
                "a silent rank behind; repeat the advance, or have the rank marked dead",
                self.heartbeat_timeout,
                self.timeout,
            )


def _ordered(timing: Timing, shorter: str, longer: str, why: str) -> None:
    low, high = getattr(timing, shorter), getattr(timing, longer)
    if low >= high:
        raise ValueError(f"{shorter} ({low}) must be shorter than {longer} ({high}), {why}")


@dataclass(frozen=True, slots=True)
class World:
    """This process's rank, the job's world size, and the fewest ranks with which the job may go on."""

    rank: int
    world_size: int
    min_ranks: int

    def __post_init__(self) -> None:
        for name in ("rank", "world_size", "min_ranks"):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int):
                raise TypeError(f"{name} must be an int, not {value!r}")
        if self.world_size < 1:
            raise ValueError(f"world_size must be at least 1, not {self.world_size}")
        if self.world_size > MOST_RANKS:
            raise ValueError(f"world_size must be at most {MOST_RANKS}, not {self.world_size}")
        if not 0 <= self.rank < self.world_size:
            grow = (
                f". To add this rank to a running job of coxless.join, give it world_size={self.rank + 1}, as the "
                "argument or as WORLD_SIZE. The other ranks keep theirs, and need no restart"
            )
            raise ValueError(
                f"rank {self.rank} is out of range for world_size {self.world_size}: "
                f"it must be 0 to {self.world_size - 1}{grow if self.rank > 0 else ''}"
            )
        if not 1 <= self.min_ranks <= self.world_size:
            raise ValueError(f"min_ranks ({self.min_ranks}) must be 1 to world_size ({self.world_size})")


def world_from(
    rank: int | None, world_size: int | None, min_ranks: int, environ: Mapping[str, str] | None = None
) -> World:
    """Return the validated rank, world size and minimum number of ranks of this process.

    A rank or world size of None is read from RANK or WORLD_SIZE, as launchers set them.

    Raises:
        ValueError: A value is missing or not a number.
    """
    environ = os.environ if environ is None else environ  # not a default: the simulation replaces it
    return World(
        _integer("rank", "RANK", environ) if rank is None else rank,
        _integer("world_size", "WORLD_SIZE", environ) if world_size is None else world_size,
        min_ranks,
    )


def _integer(argument: str, variable: str, environ: Mapping[str, str]) -> int:
    text = variables.variable(variable, environ)
    if text is None:
        raise ValueError(
            f"{argument} is not given and {variable} is not set: "
            f"pass {argument}=… or start under coxless run or torchrun"
        )
    if re.fullmatch("-?[0-9]{1,9}", text) is None:
        raise variables.bad_value(variable, text, "a number", f"give a whole number, or pass {argument}=…")
    return int(text)


# --- Settings from the launcher.


def check_duration(name: str, value: object) -> None:
    """Raises TypeError for an argument that is no timedelta, and ValueError for one that is not positive."""
    if not isinstance(value, timedelta):
        raise TypeError(f"{name} must be a datetime.timedelta, not {value!r}")
    if value <= timedelta(0):
        raise ValueError(f"{name} must be longer than zero, not {value}")


def duration_from_env(name: str, default: timedelta, *, zero: bool = False) -> timedelta:
    """Return the duration that an environment variable gives in seconds, or `default` if it is unset.

    Args:
        name: The full name of the variable.
        default: The result if the variable is unset or blank.
        zero: Whether 0 is allowed.

    Raises:
        ValueError: The value is not a number of seconds in the allowed range.
    """
    value = Settings().duration(name, zero=zero)
    return default if value is None else value


class Settings:
    """Reads the COXLESS_* variables that override a script's arguments. Methods raise ValueError for a bad value."""

    def __init__(self, environ: Mapping[str, str] | None = None, *, flags: Collection[str] = ()) -> None:
        """Read settings from `environ`, by default `os.environ`.

        `flags` names the variables that were set by command-line flags of `coxless run`. An error about one of those
        quotes the flag that the user typed, instead of the variable.
        """
        self._environ = os.environ if environ is None else environ
        self._flags = flags

    def check(self) -> None:
        """Validate the COXLESS_* variables, alone and against each other. Raises ValueError for a bad one."""
        self.min_ranks(1, MOST_RANKS)
        self.duration(COLLECTIVE_TIMEOUT)
        self.duration(SETUP_TIMEOUT)
        self.duration(REJOIN_TIMEOUT, zero=True)
        self.checkpoint()
        self.checkpoint_policy()
        self.allow_delayed_writes()
        self.savepoint_every()
        self.resume_from()
        self.exact()
        self.drill()
        self.explicit_state()
        durations = self._durations()
        self._refuse_rare_beats(durations, durations)

    def duration(self, variable: str, *, zero: bool = False) -> timedelta | None:
        """Return the duration that an environment variable gives in seconds, or None if unset. `zero` allows 0."""
        text = self._text(variable)
        if text is None:
            return None
        try:
            seconds = float(text)
        except ValueError:
            seconds = -1.0
        if not 0 <= seconds <= _MOST_SECONDS or not (zero or timedelta(seconds=seconds)):
            least = "0 or more" if zero else "more than 0"
            raise ValueError(
                f"{self._said(variable)} is not allowed: give a number of seconds, {least} and at most "
                f"{_MOST_SECONDS:.0f}, such as 30 or 0.5"
            )
        return timedelta(seconds=seconds)

    def min_ranks(self, default: int, world_size: int) -> int:
        """Return the fewest ranks with which the job may go on: COXLESS_MIN_RANKS, or `default` if that is unset."""
        text = self._text(MIN_RANKS)
        if text is None:
            return default
        if re.fullmatch("[0-9]{1,999}", text) is None or int(text) < 1:
            raise ValueError(f"{self._said(MIN_RANKS)} is not allowed: give a whole number of ranks, at least 1")
        if int(text) > world_size:
            raise ValueError(
                f"{self._said(MIN_RANKS)} is more than the world size, {world_size}, so the job could never begin: "
                f"give at most {world_size}, or start more ranks"
            )
        return int(text)

    def savepoint_every(self) -> int | None:
        """Return the fixed number of steps between two savepoints (COXLESS_SAVEPOINT_EVERY), or None if unset."""
        return self._count(SAVEPOINT_EVERY, "steps")

    def checkpoint_policy(self) -> tuple[float | None, int | None, int | None]:
        """Return (seconds between checkpoints, how many to keep, steps between checkpoints that are kept for ever).

        Each is None if its environment variable is unset.
        """
        interval = self.duration(CHECKPOINT_INTERVAL, zero=True)
        counts = self._count(CHECKPOINT_KEEP, "checkpoints"), self._count(CHECKPOINT_KEEP_EVERY, "steps")
        for variable in (CHECKPOINT_INTERVAL, CHECKPOINT_KEEP, CHECKPOINT_KEEP_EVERY):
            if variable in self._flags and self.checkpoint() is None:
                raise ValueError(f"{self._said(variable)} needs a folder for the checkpoints: give --checkpoint")
        return None if interval is None else interval.total_seconds(), *counts

    def _count(self, variable: str, unit: str) -> int | None:
        text = self._text(variable)
        if text is not None and (re.fullmatch("[0-9]{1,15}", text) is None or int(text) < 1):
            raise ValueError(
                f"{self._said(variable)} is not allowed: give a whole number of {unit}, at least 1 and of at most 15 "
                "digits"
            )
        return None if text is None else int(text)

    def resume_from(self) -> str:
        """Return the step or name of the checkpoint to roll back to (COXLESS_RESUME_FROM), or "" if unset.

        The value may end in a label, as in `1200:again`. A job applies each value only once, so a new label lets the
        user roll back to the same checkpoint again.
        """
        if (text := self._text(RESUME_FROM)) is None:
            return ""
        name = r"savepoint-\d{9,15}(?:/\d{1,20}-[0-9a-f]{13})?|(?:set-aside-\d{1,9}-)?position-\d{9,15}"
        form = rf"(?:0*(\d{{1,15}})|({name})(?:/|\.pt)?)(:[\w.-]{{1,40}})?"
        if (found := re.fullmatch(form, text, re.ASCII)) is None:
            raise ValueError(
                f"{self._said(RESUME_FROM)} is not allowed: give a step or a name that 'coxless checkpoints' lists, "
                "such as 1200, or with a label 1200:again"
            )
        return "".join(found.groups(""))

    def reset(self) -> list[str]:
        """Return the names given with `--reset`: script variables that are not restored when a new launch resumes."""
        return [name for each in (self._text(RESET) or "").split(";") if (name := each.strip(" `"))]

    def exact(self) -> bool:
        """Return whether a job with savepoints ends if a resume differs, or would. `--allow-inexact` turns that off."""
        return self._text(EXACT) is None or self._switch(EXACT)

    def drill(self) -> bool:
        """Whether to test recovery by killing a rank soon after the first savepoint."""
        return self._switch(DRILL)

    def allow_delayed_writes(self) -> bool:
        """Whether the user accepts a checkpoint folder on a mount that uploads its files late, such as rclone's."""
        return self._switch(ALLOW_DELAYED_WRITES)

    def explicit_state(self) -> bool:
        """Return whether `--state explicit` is on: savepoints then hold only the objects passed to `coxless.track`."""
        if (text := self._text(STATE)) not in (None, "inferred", "explicit"):
            raise ValueError(f"{self._said(STATE)} is not allowed: give inferred or explicit")
        return text == "explicit"

    def _switch(self, variable: str) -> bool:
        if (text := self._text(variable)) not in (None, "0", "1"):
            raise ValueError(f"{self._said(variable)} is not allowed: give 1 or 0")
        return text == "1"

    def checkpoint(self) -> Path | Url | None:
        """Return the absolute path or URL of the checkpoint folder (it need not exist), or None if none is set."""
        from coxless.storage.objects import Url, locate  # ranks with savepoints read only the other settings

        text = self._text(CHECKPOINT, variables.path_variable)
        if text is None:
            return None
        if not text:
            raise ValueError(f"{self._said(CHECKPOINT)} is empty: give the path of a folder")
        try:
            place = locate(text)
        except ValueError as error:
            raise ValueError(f"{_flag(CHECKPOINT) if CHECKPOINT in self._flags else CHECKPOINT}: {error}") from None
        if isinstance(place, Url):
            return place
        folder = Path(os.path.expanduser(place)).absolute()
        if (there := _file_in_the_way(folder)) is not None:
            raise ValueError(
                f"{self._said(CHECKPOINT)} is not a folder, since {str(there)!r} is a file: give the folder that "
                "holds the checkpoints, or a new one"
            )
        return folder

    def timing(self, **arguments: Any) -> Timing:
        """Return the intervals and timeouts to use: the keyword `arguments`, overridden by COXLESS_* variables.

        If a variable sets a short timeout, the arguments `heartbeat_interval` and `patience` (the wait at a barrier
        before checking who is missing) are shortened to fit into it.
        """
        durations = self._durations()
        chosen = arguments | durations
        if "heartbeat_interval" in durations:
            self._refuse_rare_beats(chosen, durations)
        elif isinstance(chosen["heartbeat_interval"], timedelta):  # else Timing says what is wrong
            fitting = [durations[name] / _BEATS_IN_A_TIMEOUT for name in _LONGER_THAN_A_BEAT if name in durations]
            chosen["heartbeat_interval"] = min([chosen["heartbeat_interval"], *fitting])
        if "timeout" in durations and isinstance(chosen["patience"], timedelta):
            chosen["patience"] = min(chosen["patience"], durations["timeout"] / 2)
        return Timing(**chosen)

    def _durations(self) -> dict[str, timedelta]:
        found = {name: self.duration(variable) for name, variable in _TIMING_VARIABLES.items()}
        return {name: value for name, value in found.items() if value is not None}

    def _refuse_rare_beats(self, chosen: Mapping[str, object], from_variables: Mapping[str, timedelta]) -> None:
        interval = from_variables.get("heartbeat_interval")
        for name in _LONGER_THAN_A_BEAT:
            timeout, variable = chosen.get(name), _TIMING_VARIABLES[name]
            if interval is None or not isinstance(timeout, timedelta) or interval < timeout:
                continue
            in_script = f"the script's {name} of {timeout.total_seconds():g} s"
            raise ValueError(
                f"{self._said(_TIMING_VARIABLES['heartbeat_interval'])} must be shorter than "
                f"{self._said(variable) if name in from_variables else in_script}, or a live rank would be taken for "
                f"dead: leave the interval out, or give a longer {_flag(variable)} ({variable})"
            )

    def _text(
        self, variable: str, read: Callable[[str, Mapping[str, str]], str | None] = variables.variable
    ) -> str | None:
        """Return the environment variable's value as fetched by `read`, or None if it is unset or blank.

        If the variable was set by a command-line flag, a blank value gives "" instead, so that the caller rejects it.
        """
        return read(variable, self._environ) or ("" if variable in self._flags else None)

    def _said(self, variable: str) -> str:
        text = self._environ[variable][:200]
        return f"{_flag(variable)} {text!r}" if variable in self._flags else f"{variable}={text!r}"


def _flag(variable: str) -> str:
    return "--" + variable.removeprefix("COXLESS_").lower().replace("_", "-")


def _file_in_the_way(folder: Path) -> Path | None:
    """Return the file that stands where `folder` or one of its parent folders should be, or None if there is none.

    It gives up after 1 s and returns None, so that a hung mount cannot block the rank's start.
    """
    found: list[Path] = []

    def look() -> None:
        there = next(path for path in (folder, *folder.parents) if os.path.exists(path))
        if not there.is_dir():
            found.append(there)

    looking = threading.Thread(target=look, name="coxless-folder", daemon=True)
    looking.start()
    looking.join(1.0)
    return found[0] if found else None


NCCL = {
    # Connect all links in the rendezvous, and none in a later launch, which cannot be aborted safely.
    "NCCL_RUNTIME_CONNECT": "0",
    # NVIDIA's own in-process restart requires this, and sums computed in the NVLink switch may differ from run to run.
    "NCCL_NVLS_ENABLE": "0",
    # While torch 2.11 waits for a communicator it holds a lock that an abort needs, by default for half an hour.
    "TORCH_NCCL_NONBLOCKING_TIMEOUT": "30",
}
"""What an abortable communicator needs, and NCCL or torch reads only once in a process."""


def prepare_nccl(environment: MutableMapping[str, str]) -> None:
    """Set `NCCL` in `environment`, unless the user has set them already. Call it before the first communicator."""
    for name, value in NCCL.items():
        variables.set_default(environment, name, value)
