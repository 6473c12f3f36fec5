"""Keeps the errors of code that only observes a training from ending it."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from coxless.errors import CoxlessError

logger = logging.getLogger(__name__)

_logged: set[str] = set()


@contextmanager
def observing(what: str, on_error: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Log and swallow an error of the block, once for each `what`, such as "take a fingerprint".

    A CoxlessError passes: it is a refusal, or the launcher is gone.
    """
    try:
        yield
    except CoxlessError:
        raise
    except Exception as error:
        logger.debug("Failed to %s", what, exc_info=True)
        if what not in _logged:
            _logged.add(what)
            logger.warning("coxless cannot %s, and trains on without that: %.300r", what, error)
        on_error()
