"""Keeps Gloo's threads from interrupting each other.

By default a thread that wakes takes the core from the one that woke it. Gloo's threads wake each other for each
message. Where all cores compute, the one that was interrupted may then wait for milliseconds. With two ranks on two
cores, that was a tenth of a small model's step.
"""

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

logger = logging.getLogger(__name__)


@contextmanager
def batch_threads() -> Iterator[None]:
    """A context in which new threads inherit Linux's scheduling policy SCHED_BATCH.

    Such threads get as much CPU time as others, but preempt none when they wake. A policy that the user chose stays.
    """
    with ExitStack() as stack:
        try:
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # 0: this thread, not the process
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        except OSError as error:  # some containers forbid it
            logger.debug("Gloo's threads have the usual scheduling policy: %s", error)
        yield
