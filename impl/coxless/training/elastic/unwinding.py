"""The exceptions that end an entry of an elastic function."""

import threading
import weakref

_latest = threading.local()


class Reenter(BaseException):
    """Leaves the function, which is then called again. It is no `Exception`, so the script's handlers let it pass."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        _latest.reenter = weakref.ref(self)


def caught_reenter() -> None:
    """The function is left. Finalizers are still to run: those of the frames that the traceback has held."""
    _latest.reenter = lambda: Reenter


def forget_reenter() -> None:
    """An entry begins. A script may have kept the `Reenter` of the last one."""
    _latest.reenter = None


def is_reentering() -> bool:
    """Whether a `Reenter` is on its way out of this thread's function. A finalizer has no other way to know."""
    latest = getattr(_latest, "reenter", None)
    return latest is not None and latest() is not None


class TornSavepointError(RuntimeError):
    """The script has overwritten a part of the last savepoint, so this rank no longer holds the state."""
