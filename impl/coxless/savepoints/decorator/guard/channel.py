"""What the guard asks of a backend: results that are true, waits that can be left, and a way to close it."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

POINT_TO_POINT = frozenset({"send", "recv", "recv_anysource"})


class BrokenTransferError(RuntimeError):
    """A transfer has failed because of a peer or the network. Any other error of a transfer is the script's."""


class Transfer(Protocol):
    """One operation on its way."""

    def wait(self, seconds: float) -> bool:
        """Waits at most so long; says whether it has succeeded. Raises BrokenTransferError, or the script's error."""

    def is_completed(self) -> bool:
        """Whether it has ended, well or not."""

    def when_ended(self, callback: Callable[[Callable[[], Any]], object]) -> None:
        """Has `callback` called on any thread, with a function that returns the result or raises as `wait` does."""

    def outcome(self) -> tuple[Callable[[], Any], int]:
        """After success: what returns the result, and the rank that has sent. Neither keeps the backend alive."""


class Channel(Protocol):
    """The only owner of a backend, so that a model or a mesh of an earlier entry keeps no socket open."""

    backend: Any
    """None when closed."""
    stream_ordered: bool
    """As NCCL: a launch may block, and torch runs the callbacks of a future at once, in the order of the launches."""

    def start(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> Transfer:
        """Launches the method of `ProcessGroup` with this name. Raises as `Transfer.wait` does."""

    def begin_batch(self, device: torch.device) -> None:
        """What is started from now on is launched as one, by `end_batch`."""

    def end_batch(self, device: torch.device) -> None:
        """Launches the batch."""

    def begin_abort(self) -> None:
        """Begins `close`, without any wait. NCCL's abort of one group can wait for the kernels of another."""

    def close(self, pending: Sequence[Transfer], *, abort: bool) -> list[Transfer]:
        """Lets go of the backend without waiting for a peer. Returns the transfers that may still write to tensors.

        abort: the peers' operations fail at once.
        """


def first_tensor(arguments: Sequence[Any]) -> torch.Tensor | None:
    """The first tensor in the arguments of an operation. Its device chooses the backend."""
    for argument in arguments:
        found = first_tensor(argument) if isinstance(argument, list | tuple) else argument
        if isinstance(found, torch.Tensor):
            return found
    return None


def outputs_of(arguments: Sequence[Any]) -> list[torch.Tensor]:
    """The tensors that an operation writes, which are its first argument."""
    first = arguments[0] if arguments else None
    if isinstance(first, list | tuple):
        return [tensor for part in first for tensor in outputs_of([part])]
    return [first] if isinstance(first, torch.Tensor) else []
