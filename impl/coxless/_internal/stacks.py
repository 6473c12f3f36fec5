"""Lets the launcher ask a rank for the stacks of its threads."""

import contextlib
import faulthandler
import os
import signal

from coxless.protocol.variables import variable

STACK_SIGNAL: int = signal.SIGRTMIN + 7
"""SIGUSR1 and SIGUSR2 belong to the script."""
SAMPLE_SIGNAL = STACK_SIGNAL + 1
"""Has a rank with savepoints write the stack of its main thread for the launcher."""


def print_stacks_on_request() -> None:
    """From now on `STACK_SIGNAL` prints them. That needs no GIL, and no Python code has to run."""
    with contextlib.suppress(OSError, ValueError, RuntimeError):  # the script has closed stderr
        faulthandler.register(STACK_SIGNAL, file=2, all_threads=True)


def is_supervised() -> bool:
    """Whether `coxless run` has started this process."""
    # This variable is equal for all ranks, so the standby may still preload coxless.
    return variable("COXLESS_RESCUE", os.environ) is not None
