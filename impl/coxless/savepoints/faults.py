"""Whose fault has ended a start, and whether another start can help. It does no I/O, and reads no clock."""

import re
import signal
from collections.abc import Sequence
from typing import NamedTuple

from coxless._internal.pytorch.error_texts import is_of_a_gpu, is_of_gloo, is_own_error, is_timeout, watchdog_error

_AFTER_A_TIMEOUT = 0.5, 5.0
"""Seconds in which the other ranks that have waited get their timeouts, too: with one suspect left, and with more."""
_AFTER_THE_WATCHDOG = 10.0, 60.0
"""The same with NCCL. There each rank times out by itself, while Gloo closes the connections."""
_WATCHDOG = "NCCL's watchdog"
_AFTER_A_CLOSE = 30.0
"""Seconds for a rank that has closed its group in a `finally` block to come out with its own error."""
OF_A_COLLECTIVE = 5
"""The lateness of an error that another rank may have caused."""
WITH_LAST_WORDS = (1, -signal.SIGABRT)
"""The exit codes after a traceback of Python, and after an exception in a thread of torch."""
KILLED_BEHIND_A_WRAPPER = -256
"""The exit code of a tracked process that a signal has killed. Only its wrapper knows which signal."""
_OF_THE_SET_UP = (
    "That is in the set-up, which has passed before and fails after a restart. If it refuses or reads its own "
    "output, let it ask coxless.job_info().restarted or .resuming first"
)
_OF_A_GPU = (
    "The set-up has passed before, so a GPU may have failed, or another process holds it. Check nvidia-smi, and the "
    "kernel's log for Xid errors"
)
_OF_A_REPEAT = (
    "That step has run before the fault, and files are not rolled back. Let it accept what it has made or deleted "
    "then, as with exist_ok=True, and name its folder after coxless.job_info().name"
)
_PREFIX = re.compile(r"^\[rank\d+\]: ?")
_FRAME = re.compile(r'  File "(.*)", line (\d+)')
_ERROR = re.compile(r"([\w.]+)(?:: (.*))?")


class Raised(NamedTuple):
    """An exception that has ended a rank's script."""

    kind: str
    message: str
    place: str
    """The innermost line of the script."""
    traceback: str
    in_collective: bool
    """It comes from torch.distributed, so another rank may be its cause."""


DEBUGGER_QUIT = Raised("BdbQuit", "", "a breakpoint", "", in_collective=False)
NOT_RESUMED = Raised("SystemExit", "code 0, without going on with the training", "its end", "", in_collective=False)
"""Stands for a guard that takes the output of an interrupted training for that of a finished one."""
ABORTED_IN_A_STALL = Raised("SIGABRT", "probably a timeout, during a stall", _WATCHDOG, "", in_collective=True)
"""Stands for the words of a watchdog, which a log level or a redirection may hide."""


class Evidence(NamedTuple):
    """What is known of a rank before the launcher ends it."""

    rank: int
    step: int
    code: int | None = None
    """As `Popen.returncode`; None while the process runs."""
    raised: Raised | None = None
    finished: bool = False
    """The script has run to its last line."""
    hangs: str = ""
    """Why the launcher takes it for hung."""
    signalled: bool = False
    """It got SIGTERM, and a savepoint was tried."""


class Fault(NamedTuple):
    """The first cause."""

    rank: int
    reason: str
    """What happened, as the end of a sentence whose subject is the rank."""
    identity: tuple[object, ...] | None
    """Equal for the same error at the same place. None for a signal, which tells nothing about the script."""
    traceback: str = ""
    hung: bool = False
    lateness: int = 0
    """Of the faults of several machines, the one with the lowest is the likeliest cause."""


def ended_well(seen: Evidence) -> bool:
    """Whether the rank is done. Gloo may abort a finished process that has never destroyed its group."""
    may_be_an_abort = seen.code in (-signal.SIGABRT, KILLED_BEHIND_A_WRAPPER)
    return seen.raised is None and (seen.code == 0 or (seen.finished and may_be_an_abort))


def has_failed(seen: Evidence) -> bool:
    """Whether this rank keeps its start from succeeding."""
    return bool(seen.raised or seen.hangs or seen.signalled) or (seen.code is not None and not ended_well(seen))


def of_the_watchdog(line: str) -> Raised | None:
    """The error that NCCL's watchdog reports in a line of stderr. After a timeout the process may live for a minute."""
    if message := watchdog_error(line):
        return Raised("DistBackendError", message[:300], _WATCHDOG, "", in_collective=not is_own_error(message))
    return None


def raised_in(lines: Sequence[str], code: int) -> Raised | None:
    """The error of a process that has not told the launcher, from the last lines of its stderr."""
    found, place = None, ""
    for line in (_PREFIX.sub("", each) for each in lines):
        if code == -signal.SIGABRT and (told := of_the_watchdog(line)):
            return told
        if frame := _FRAME.match(line):
            place = f"{frame[1]}:{frame[2]}"
        elif place and code == 1 and (error := _ERROR.fullmatch(line)):
            kind, message = error[1].rpartition(".")[2], (error[2] or "")[:300]
            in_collective = error[1].startswith("torch.distributed.Dist") or is_of_gloo(message)
            found, place = Raised(kind, message, place, "", in_collective and not is_own_error(message)), ""
    return found


def first_cause(
    ranks: Sequence[Evidence], waited: float, first_rank: int = 0, others_silent: bool | None = None
) -> Fault | None:
    """The culprit among the ranks of a start that has failed.

    waited: the seconds since the first failure. None: only collectives have failed, and their cause may still show.
    first_rank: the number in the job of what the evidence calls rank 0.
    others_silent: whether another machine has a rank that runs and has not failed; None: there is no other.
    """
    failed = [each for each in ranks if has_failed(each)]
    own = [each for each in failed if each.raised is None or not each.raised.in_collective]
    if own:
        seen = min(own, key=_lateness)
        return _own_fault(seen)._replace(lateness=_lateness(seen))
    first = failed[0]
    assert first.raised is not None
    silent = sum(each.code is None and not has_failed(each) for each in ranks)
    is_unclear = silent > 1 if others_silent is None else others_silent
    patience = (_AFTER_THE_WATCHDOG if first.raised.place == _WATCHDOG else _AFTER_A_TIMEOUT)[is_unclear]
    if silent and waited < (patience if is_timeout(first.raised.message) else _AFTER_A_CLOSE):
        return None
    error = f"{first.raised.kind} at {first.raised.place}: {first.raised.message}"
    for seen in sorted(ranks, key=lambda each: each.code is not None):
        if not has_failed(seen):
            hung = seen.code is None
            what = "has kept the others waiting" if hung else "has ended while the others needed it"
            reason = f"{what} (rank {first_rank + first.rank} has raised {error})"
            identity = what, first.raised.place, seen.step
            return Fault(seen.rank, reason, identity, first.raised.traceback, hung, OF_A_COLLECTIVE - 1)
    return _own_fault(first)._replace(lateness=OF_A_COLLECTIVE)


def with_remedy(fault: Fault, *, in_set_up: bool, is_repeated: bool) -> Fault:
    """Add the likely remedy to an error in code that has run before. is_repeated: its step has."""
    if fault.identity is None or fault.hung or fault.lateness == OF_A_COLLECTIVE:
        return fault
    of_files = is_repeated and fault.identity[0] in ("FileExistsError", "FileNotFoundError")
    remedy = _OF_THE_SET_UP if in_set_up else _OF_A_REPEAT * of_files
    if in_set_up and is_of_a_gpu(fault.reason):
        remedy = _OF_A_GPU
    return fault._replace(reason=f"{fault.reason.rstrip('. ')}. {remedy}") if remedy else fault


def _lateness(seen: Evidence) -> int:
    """Where ranks fail together, the lowest is the likeliest cause. NCCL's watchdog aborts the ranks that wait."""
    if seen.raised is not None:
        return 1
    return 3 if seen.code == -signal.SIGABRT else 2 if seen.code is not None and seen.code > 0 else 0


def _own_fault(seen: Evidence) -> Fault:
    if (raised := seen.raised) is not None:
        reason = f"has raised {raised.kind} at {raised.place}: {raised.message}"
        return Fault(seen.rank, reason, (raised.kind, raised.place, seen.step), raised.traceback)
    if seen.hangs:
        return Fault(seen.rank, seen.hangs, None, hung=True)
    if seen.code is None:
        return Fault(seen.rank, "got SIGTERM", None)
    if seen.code > 0:
        return Fault(seen.rank, f"has ended with code {seen.code}", (seen.code, seen.step))
    if seen.code == KILLED_BEHIND_A_WRAPPER:
        return Fault(seen.rank, "was killed behind its wrapper", None)
    names = {each.value: each.name for each in signal.Signals}
    return Fault(seen.rank, f"was ended by {names.get(-seen.code, f'signal {-seen.code}')}", None)
