"""Passes the death of a thread on to those who depend on it."""

from collections.abc import Callable
from contextlib import ContextDecorator

from coxless.errors import CoxlessError


class ThreadFailure(ContextDecorator):
    """Records the exception that ends a thread, as an error for its waiters. Put it around the thread's function.

    The exception goes on to `threading.excepthook`, which prints its traceback.
    """

    def __init__(self, duty: str, wake: Callable[[CoxlessError], object] = lambda error: None) -> None:
        """duty: such as "sends the heartbeats". wake: ends the waits of those who cannot poll `check`."""
        self._duty, self._wake = duty, wake
        self.error: CoxlessError | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, cause: BaseException | None, __: object) -> None:
        if isinstance(cause, Exception | SystemExit):  # a callback of the script may call sys.exit
            self.record(cause)

    def record(self, cause: BaseException) -> None:
        """Note that the thread ends because of this exception."""
        error = CoxlessError(
            f"the thread of coxless that {self._duty} has died of {cause!r:.300}: start again, and report that with "
            "the log if it is no fault of this machine"
        )
        error.__cause__, self.error = cause, error
        self._wake(error)

    def check(self) -> None:
        """Raise CoxlessError if the thread has died."""
        if self.error is not None:
            raise self.error
