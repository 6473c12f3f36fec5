"""Gloo behind the guard. Its results are always true, but it has no abort, and some of its waits cannot be left."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from coxless._internal.pytorch.c10d import dispatching
from coxless._internal.pytorch.error_texts import is_of_the_network, reason_of
from coxless.savepoints.decorator.guard.channel import POINT_TO_POINT, BrokenTransferError, Transfer, outputs_of
from coxless.stores.blocking_calls import start_in_torch
from coxless.training.group.pending_work import Background, disconnect


class GlooChannel:
    """A Gloo backend."""

    stream_ordered = False

    def __init__(self, backend: Any, devices: Sequence[str], background: Background) -> None:
        self.backend = backend
        kind = dist.ProcessGroup.BackendType.GLOO
        self._group = dispatching(backend, kind, devices, backend.rank(), backend.size())
        self._background = background

    def start(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> Transfer:
        """As `Channel.start`."""
        if self._group is None:
            raise BrokenTransferError("the process group is closed")
        if name == "monitored_barrier":
            return _Blocking(partial(self._group.monitored_barrier, *arguments, **named), [], uses_threads=False)
        try:
            work = getattr(self._group, name)(*arguments, **named)
        except RuntimeError as error:
            raise _classified(error) from None
        if name in POINT_TO_POINT:  # a wait that times out would close the connections
            return _Blocking(partial(_wait_for_peer, work, name), outputs_of(arguments), uses_threads=False)
        if name.startswith("reduce_scatter"):  # its wait ignores the timeout, and does a part of the work
            return _Blocking(work.wait, outputs_of(arguments), uses_threads=True)
        return Collective(work)

    def begin_batch(self, device: torch.device) -> None:
        """Raises torch's error: Gloo has no batches."""
        self._group._start_coalescing(device)

    def end_batch(self, device: torch.device) -> None:
        """As `begin_batch`."""
        self._group._end_coalescing(device)

    def begin_abort(self) -> None:
        """Does nothing: Gloo has no abort."""

    def close(self, pending: Sequence[Transfer], *, abort: bool) -> list[Transfer]:
        """As `Channel.close`."""
        owned = [self.backend, self._group]
        self.backend = self._group = None
        if owned[0] is None:
            return []
        if abort or pending:
            disconnect(owned[0])
        # The destructor waits for Gloo's threads, so it runs in the background, when they have nothing left to do.
        running = [transfer for transfer in pending if not isinstance(transfer, _Blocking) or transfer.uses_threads]
        for transfer in running:
            self._background.hold(transfer, *owned)
        self._background.call(owned.clear)
        return running


def _classified(error: RuntimeError) -> RuntimeError:
    return BrokenTransferError(reason_of(error)) if is_of_the_network(str(error)) else error


def _classifying[T](call: Callable[[], T]) -> T:
    try:
        return call()
    except RuntimeError as error:
        raise _classified(error) from None


def _wait_for_peer(work: Any, name: str) -> int | None:
    work.wait()
    return None if name == "send" else int(work._source_rank())


class Collective:
    """Work whose wait can time out and be taken up again. It wakes the waiting thread itself, with no detour."""

    __slots__ = ("_work",)

    def __init__(self, work: Any) -> None:
        self._work = work

    def wait(self, seconds: float) -> bool:
        """As `Transfer.wait`."""
        try:
            self._work.wait(timedelta(seconds=seconds))
        except RuntimeError:
            if not self._work.is_completed():
                return False
            _classifying(self._work.wait)  # it may have succeeded just after the timeout
        return True

    def is_completed(self) -> bool:
        """As `Transfer.is_completed`."""
        return bool(self._work.is_completed())

    def future(self) -> torch.futures.Future:
        """Gloo's own."""
        return self._work.get_future()

    def when_ended(self, callback: Callable[[Callable[[], Any]], object]) -> None:
        """As `Transfer.when_ended`."""
        self._work.get_future().add_done_callback(lambda future: callback(partial(_classifying, future.wait)))

    def outcome(self) -> tuple[Callable[[], Any], int]:
        """As `Transfer.outcome`."""
        return self._work.get_future().value, -1


class _Blocking:
    """A wait that cannot be left. A thread of its own makes it, from the moment that somebody asks."""

    def __init__(self, wait: Callable[[], object], outputs: list[torch.Tensor], *, uses_threads: bool) -> None:
        self.uses_threads = uses_threads
        """Whether Gloo's worker threads do the work."""
        self._unstarted, self._outputs = [wait], outputs
        self._inference = torch.is_inference_mode_enabled()
        self._future: Future[object] = Future()
        self._ended = threading.Event()

    def wait(self, seconds: float) -> bool:
        self._start()
        if not self._ended.wait(seconds):
            return False
        self._result()
        return True

    def is_completed(self) -> bool:
        self._start()
        return self._ended.is_set()

    def when_ended(self, callback: Callable[[Callable[[], Any]], object]) -> None:
        self._start()
        self._future.add_done_callback(lambda _: callback(self._result))

    def outcome(self) -> tuple[Callable[[], Any], int]:
        source = self._future.result()
        return self._outputs.copy, source if type(source) is int else -1

    def _result(self) -> list[torch.Tensor]:
        _classifying(self._future.result)
        return self._outputs

    def _start(self) -> None:
        with suppress(IndexError):  # of two threads, only one gets it
            start_in_torch(partial(self._run, [self._unstarted.pop()]), "coxless-wait")

    def _run(self, wait: list[Callable[[], object]]) -> None:
        try:
            with torch.inference_mode(self._inference), torch.no_grad():
                result = wait.pop()()
            if self._outputs and self._outputs[0].is_cuda:  # the copy to the output went to this thread's stream
                torch.cuda.current_stream(self._outputs[0].device).synchronize()
        except Exception as error:  # noqa: BLE001  (raised in the thread that waits)
            self._future.set_exception(error.with_traceback(None))  # its frames would keep the sockets
        else:
            self._future.set_result(result)
        self._ended.set()
