"""Finds the library's warnings that no fault explains. A sound script gets none of those."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

OF_FAULTS = {
    "driver.attempt": ("suppresses",),
    "driver.context": ("_await_ranks",),
    "driver.driver": ("_goes_on_after", "_stop"),
    "driver.handover": ("_hand_over", "_tell_of_losses"),
    "driver.last_state": ("_save",),
    "driver.recovery": ("_late", "catch_up"),
    "driver.retry_budget": ("took",),
    "health.waits": ("_log",),
    "state.progress": ("note",),
    "trainer": ("_warn_of_the_cost",),
}
"""By module below `training`, the functions that warn of a fault or of what one costs."""
_OF_THE_DISK = ("driver.storage", "restart.lease", "restart.mount", "restart.saver")
_OF_FAULTS_ONLY = (*_OF_THE_DISK, "health.link_watch", "sharded.saver", "sharded.siblings", "sharded.storage")
"""The modules that warn of nothing else."""


def is_of_a_mistake(record: logging.LogRecord) -> bool:
    """Whether a record of the training's loggers is a warning that is neither an event nor from a listed function."""
    module = record.pathname.rpartition("/training/")[2].removesuffix(".py").replace("/", ".")
    is_known = hasattr(record, "event") or module in _OF_FAULTS_ONLY or record.funcName in OF_FAULTS.get(module, ())
    return record.levelno >= logging.WARNING and not is_known


@contextmanager
def warnings_of_mistakes() -> Iterator[list[str]]:
    """Yield a list, which gets the text of each such warning during the block."""
    found: list[str] = []

    class Keep(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            found.append(f"{record.getMessage()} (from {record.funcName})")

    logger, handler = logging.getLogger("coxless.training"), Keep()
    handler.addFilter(is_of_a_mistake)
    logger.addHandler(handler)
    try:
        yield found
    finally:
        logger.removeHandler(handler)
