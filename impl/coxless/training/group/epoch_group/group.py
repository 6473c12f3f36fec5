"""`EpochGroup`: the collectives of a connected backend, each of which completes or fails without hanging."""

import time
import weakref
import zlib
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from coxless._internal.pytorch.error_texts import reason_of
from coxless._internal.reasons import Death, Elsewhere
from coxless.errors import CollectiveError, CoxlessError
from coxless.training.group import nccl
from coxless.training.group.direct_sum import DirectSum, suits
from coxless.training.group.pending_work import Background, drop_gloo, poll_until, wait_in_gloo
from coxless.training.group.sentinel import Sentinel, overdue
from coxless.training.group.watch_schedule import WatchSchedule

Watch = Callable[[], "str | None"]
IsCalm = Callable[[float, float], bool]
"""Takes the seconds waited so far, and the seconds of a usual wait. Returns whether to skip the poll for faults."""


def never_calm(waited: float, usual: float) -> bool:
    """The `IsCalm` that skips no poll for faults."""
    return False


def _nothing() -> None:
    pass


class EpochGroup:
    """An abortable process group for one membership epoch: a span of iterations with the same participants.

    It has `size` participants, and `index` is this rank's index among them.

    Every collective either completes, or raises `CollectiveError` and leaves the group closed. Several can be started
    before the first is waited for. All participants have to start the same ones in the same order.
    """

    def __init__(
        self,
        backend: Any,
        index: int,
        size: int,
        *,
        watch: Watch,
        background: Background,
        timeout: timedelta = timedelta(minutes=5),
        device: torch.device | None = None,
        lookout: Watch | None = None,
        name: str = "",
    ) -> None:
        """Wrap a connected backend as an abortable process group.

        The arguments from `timeout` on matter only if the backend is not Gloo.

        Args:
            backend: Has `allreduce` and `broadcast` as torch's backends do, and `abort` if it needs that. None in a
                group of one rank.
            index: This rank's index in the group.
            size: The number of participants.
            watch: Says why a collective cannot complete, or None. Called regularly by the thread that waits for one.
            background: Keeps abandoned collectives alive until they end.
            timeout: How long a collective may take.
            device: The device on which the backend takes tensors.
            lookout: As `watch`, but called by a watchdog thread while a collective is pending and nobody waits for it.
            name: The name of the rendezvous, the same on all participants.
        """
        self.index = index
        self.size = size
        self.timeout: float = timeout.total_seconds()
        """The longest time that a collective may take, in seconds."""
        self.closed: bool = False
        """Whether the group is closed, so that each collective raises `CollectiveError`."""
        self.waited = 0.0
        """The seconds spent so far in waiting for collectives."""
        self.progressed: Callable[[], object] = lambda: None
        """A callback that a state transfer calls between its collectives, to show that this rank does not hang."""
        self._is_calm: IsCalm = never_calm
        self._backend = backend  # None when closed, or in a group of one
        self._watch, self._schedule, self._background = watch, WatchSchedule(size), background
        self._device = device
        self._pending: deque[_Pending] = deque()
        self._sentinel: Sentinel | None = None
        self._token = zlib.crc32(name.encode())  # the number that the latest `confirm` has sent
        self._tokens: dict[torch.device, torch.Tensor] = {}
        self._unconfirmed = False
        self._used = torch.device("cpu")  # the device of the latest collective
        if backend is not None and type(backend) is not dist.ProcessGroupGloo:
            self._sentinel = Sentinel(backend, self.timeout, lookout, device)
        self._park = partial(_park, self._pending, background, self._sentinel)
        if backend is not None:
            background.start()  # no thread can be started any more when the process ends
            # Dropping a backend with pending collectives would block until its timeout, also when the process exits.
            weakref.finalize(self, self._park)

    @property
    def may_be_stale(self) -> bool:
        """Whether a collective that a peer has aborted can return wrong numbers: true except with Gloo or one rank."""
        return self._sentinel is not None

    @property
    def has_all_to_all(self) -> bool:
        """Whether `start_all_to_all` works: with Gloo. Other backends need not have it."""
        return self._sentinel is None

    @property
    def backend(self) -> Any:
        """The underlying torch backend, for a caller that runs collectives itself; None if closed or of size 1."""
        return self._backend

    def all_reduce(self, tensor: torch.Tensor) -> None:
        """Replaces `tensor` by the sum over all participants, bit-identical on all of them."""
        self.start_all_reduce(tensor)
        self.finish()

    def start_all_reduce(self, tensor: torch.Tensor) -> None:
        """Starts an asynchronous in-place sum over all ranks. Do not touch `tensor` until `finish` returns."""
        self._start_in_place(lambda backend, sent: backend.allreduce([sent]), _as_real(tensor))

    def direct_sum(self, tensor: torch.Tensor) -> DirectSum | None:
        """Prepares a one-round all-reduce of a small flat tensor, which is faster than Gloo's ring, for `start_direct`.

        Returns None if the tensor or the group is too large, the rank is alone, or the backend is not Gloo.
        """
        gloo = type(self._backend) is dist.ProcessGroupGloo
        return DirectSum(tensor, self.index, self.size) if gloo and suits(tensor, self.size) else None

    def start_direct(self, direct: DirectSum) -> None:
        """Starts the asynchronous one-round all-reduce that `direct_sum` has prepared for a tensor.

        Do not touch that tensor until `finish` returns. It then has the sum over all ranks.
        """
        direct.fill()
        came, rows = direct.came, direct.rows
        self._start(lambda backend: backend.alltoall_base(came, direct.sent, rows, rows), came, direct.add)

    def start_all_to_all(
        self, output: torch.Tensor, input: torch.Tensor, incoming: list[int], outgoing: list[int]
    ) -> None:
        """Starts an asynchronous all-to-all of flat tensors, for which `finish` waits.

        It sends `outgoing[i]` elements of `input` to participant i, and receives `incoming[i]` from it into `output`.
        In a group of one rank it does nothing, so `output` is not written.
        """
        self._start(lambda backend: backend.alltoall_base(output, input, incoming, outgoing), output)

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        """Replaces `tensor` by that of the participant with group index `source`."""
        self.start_broadcast(tensor, source)
        self.finish()

    def start_broadcast(self, tensor: torch.Tensor, source: int) -> None:
        """Starts an asynchronous broadcast from group index `source`. Do not touch `tensor` until `finish` returns."""
        options = dist.BroadcastOptions()
        options.rootRank, options.rootTensor = source, 0
        self._start_in_place(lambda backend, sent: backend.broadcast([sent], options), _as_real(tensor))

    def all_gather(self, output: torch.Tensor, input: torch.Tensor) -> None:
        """Fills the flat tensor `output` with the flat `input` of every participant, in group order."""
        if input.dim() != 1 or output.shape != (self.size * len(input),) or output.dtype != input.dtype:
            raise ValueError(
                f"all_gather needs flat tensors of one dtype, the output {self.size} times as long as the input: got "
                f"{output.dtype} {tuple(output.shape)} and {input.dtype} {tuple(input.shape)}"
            )
        if self.size == 1 and not self.closed:
            output.copy_(input)
        self._start_in_place(
            lambda backend, came: backend.allgather(
                [list(came.view(self.size, -1).unbind())], [input.to(came.device).contiguous()]
            ),
            output,
        )
        self.finish()

    def order_stream(self) -> bool:
        """Makes the current stream wait for all started collectives, without blocking this thread.

        Kernels that are queued afterwards see the results, which may be wrong until `finish` has returned.

        Returns:
            Whether it has done so, or the rank is alone. It does nothing with Gloo, with a backend whose work cannot
            order a stream, or if a tensor travels as a copy.

        Raises:
            CollectiveError: The group is closed, or was aborted.
        """
        if self.closed:
            raise CollectiveError(Elsewhere("the process group of this epoch is closed"))
        if self._sentinel is None:
            return self.size == 1
        if not all(each.then is _nothing and _orders_streams(each) for each in self._pending):
            return False
        try:
            self._sentinel.use(lambda: [each.work.block_current_stream() for each in self._pending])
        except RuntimeError as error:
            reason = self._aborted() or reason_of(error)
            self.close()
            raise CollectiveError(reason) from None
        return True

    def finish(self) -> None:
        """Waits for all started collectives. Raises CollectiveError if one fails, or if any rank has aborted one."""
        self.finish_unconfirmed()
        self.confirm()

    def finish_earlier(self) -> None:
        """Waits for all started collectives but the latest, which stays in flight. Raises CollectiveError on a failure.

        With a backend other than Gloo, it waits for the latest too.
        """
        self.finish_unconfirmed(pending=int(self._sentinel is None))
        self.confirm()

    def finish_unconfirmed(self, *, pending: int = 0) -> None:
        """Waits for all started collectives but the last `pending`, without checking that no peer has aborted them.

        With any backend but Gloo, the results may be wrong until `confirm` returns, or all participants have voted that
        their step worked.
        """
        began = time.monotonic()
        try:
            self._complete(pending)
        finally:
            seconds = time.monotonic() - began
            self.waited += seconds
            self._schedule.note(seconds)

    def confirm(self) -> None:
        """Checks that no rank has aborted a completed collective, whose result may then be wrong.

        All participants must call it, since it all-reduces a number that is new each time, which each rank sends only
        after its own collectives have completed. A wrong sum reveals an abort: it closes the group, and raises
        CollectiveError.

        Does nothing with Gloo, or if no collective has completed since the last `confirm` or `voted`.
        """
        if not self._unconfirmed:
            return
        self._unconfirmed = False
        self._token = token = self._token + 1
        if (total := self._tokens.get(self._used)) is None:
            with torch.inference_mode(False):
                total = self._tokens[self._used] = torch.empty(1, dtype=torch.float64, device=self._used)
        total.fill_(token)
        self._launch(lambda backend: backend.allreduce([total]), total)
        self.finish_unconfirmed()
        self._unconfirmed = False
        if total.item() != token * self.size:
            self.close()
            raise CollectiveError(
                Elsewhere("a collective has completed with stale numbers: another rank has given it up")
            )

    def voted(self) -> None:
        """Marks the results of the completed collectives as valid. Call it once all ranks have voted yes on a step.

        That vote shows that no rank has aborted a collective, which saves the all-reduce by which `confirm` checks it.
        """
        self._unconfirmed = False

    def abort(self, reason: str) -> None:
        """Makes all pending and later collectives fail. Any thread may call this. With Gloo it does nothing."""
        if self._sentinel is not None:
            self._sentinel.trip(reason)

    def close(self, *, last: bool = False) -> None:
        """Closes the group and aborts pending collectives; with Gloo the abort happens in the background.

        Set `last` if the process may exit next. An idle group is then freed at once, since a background thread that is
        inside torch at the exit would crash the process.
        """
        self.closed, self._tokens = True, {}
        abort = self._sentinel is None and not all(each.work.is_completed() for each in self._pending)
        self._park()
        owned, self._backend = [self._backend], None
        if type(owned[0]) is dist.ProcessGroupGloo and (abort or not last):
            drop_gloo(owned, self._background, abort=abort)

    def _connect(self, *, guess: bool) -> None:
        """Runs a first collective, in which a backend such as NCCL connects. It does nothing with Gloo.

        Set `guess` if the backend's device is not known: a CPU tensor is then tried first, and the device that works is
        kept. Raises ValueError if the backend refuses each device.
        """
        if self._sentinel is None:
            return
        device, cpu, token = self._device, torch.device("cpu"), self._token
        for self._used in dict.fromkeys([cpu, device or cpu] if guess else [device or cpu]):
            self._unconfirmed, self._token, self._device = True, token, self._used
            try:
                return self.confirm()
            except ValueError as error:
                refusal = reason_of(error)
        self.close()
        raise ValueError(
            f"the backend refuses a tensor on {self._used} ({refusal}): move the model to the backend's device before "
            'the training begins, or take "gloo"'
        )

    def _start_in_place(self, launch: Callable[[Any, torch.Tensor], Any], tensor: torch.Tensor) -> None:
        """Starts an in-place collective on `tensor` by calling `launch(backend, tensor)`, which returns torch's `Work`.

        Any backend but Gloo gets a copy of a tensor that is not contiguous, or not on the backend's device. The result
        is copied back on completion.
        """
        device = self._device or tensor.device
        if device.index is None and not tensor.is_cpu:  # the backend's device is not known for sure
            device = tensor.device
        if self._sentinel is None or (tensor.is_contiguous() and tensor.device == device):
            self._start(lambda backend: launch(backend, tensor), tensor)
        else:
            copy = tensor.detach().to(device, copy=True, memory_format=torch.contiguous_format)
            self._start(lambda backend: launch(backend, copy), copy, partial(tensor.detach().copy_, copy))

    def _start(self, launch: Callable[[Any], Any], tensor: torch.Tensor, then: Callable[[], object] = _nothing) -> None:
        if self.closed:
            raise CollectiveError(Elsewhere("the process group of this epoch is closed"))
        if self.size == 1:
            return
        self.confirm()  # after a wrong result, this rank might start a different collective than the other ranks
        self._launch(launch, tensor, then)

    def _launch(
        self, launch: Callable[[Any], Any], tensor: torch.Tensor, then: Callable[[], object] = _nothing
    ) -> None:
        sentinel = self._sentinel
        try:
            if sentinel is None:
                work = launch(self._backend)
            else:
                sentinel.expect(None)
                work = sentinel.use(launch, self._backend)
                sentinel.expect(work)
                self._used = tensor.device
        except CoxlessError:
            raise
        except RuntimeError as error:
            reason = self._aborted() or reason_of(error)
        else:
            return self._pending.append(_Pending(work, self._backend, tensor, then))
        self.close()
        raise CollectiveError(reason)

    def _aborted(self) -> str | None:
        return None if self._sentinel is None else self._sentinel.failure

    def _complete(self, pending: int) -> None:
        while len(self._pending) > pending:
            try:
                trouble = self._wait(self._pending[0].work)
            except BaseException:  # Ctrl-C, or what `watch` raises
                self.close()
                raise
            if trouble is not None:
                self.close()
                raise CollectiveError(trouble)
            self._pending.popleft().then()
            self._unconfirmed = self.may_be_stale
        if self._sentinel is not None:
            self._sentinel.rest()

    def _wait(self, work: Any) -> str | None:
        """Waits for a collective. Returns None if it succeeds, or the reason why it has failed or cannot complete."""
        # Gloo's own timed wait returns at once on completion, and its timeout is harmless. Other backends abort the
        # work at a timeout, so they are polled.
        sentinel, began = self._sentinel, time.monotonic()
        has_ended = work.is_completed if sentinel is None else partial(sentinel.has_ended, work)
        deadline = began + self.timeout
        for seconds, early in self._schedule.pauses():
            if wait_in_gloo(work, seconds) if sentinel is None else poll_until(has_ended, seconds, began):
                break
            is_calm = self._is_calm(time.monotonic() - began, self._schedule.usual)
            trouble = self._aborted() or (None if is_calm else self._watch())
            if early and trouble is not None and not isinstance(trouble, Death):
                trouble = self._aborted()
            if sentinel is not None:
                sentinel.looked()
                trouble = trouble or sentinel.link_error()
                trouble = trouble or (overdue(self.timeout) if time.monotonic() > deadline else None)
            if trouble is not None and not has_ended():
                return trouble
        try:
            if sentinel is None:
                work.wait()
            else:
                sentinel.collect(work)
        except CoxlessError:
            raise
        except RuntimeError as error:
            return self._aborted() or reason_of(error)
        return self._aborted()


class _Pending(NamedTuple):
    """A started collective, with the objects that must stay alive until it ends."""

    work: Any
    backend: Any
    tensor: torch.Tensor
    then: Callable[[], object]
    """Called once the collective has completed."""


def _orders_streams(pending: _Pending) -> bool:
    """Whether `block_current_stream` is the backend's own. Torch's general one keeps a kernel spinning on the GPU."""
    work = pending.work
    return nccl.is_nccl(pending.backend) or (hasattr(work, "block_current_stream") and not isinstance(work, dist.Work))


class _Aborted(NamedTuple):
    """A collective whose backend is being aborted. Until that has ended, it may write to its tensor."""

    work: Any
    sentinel: Sentinel

    def is_completed(self) -> bool:
        try:
            return not self.sentinel.is_running and bool(self.work.is_completed())
        except RuntimeError:  # a dead CUDA context, in which nothing runs any more
            return True


def _park(pending: deque[_Pending], background: Background, sentinel: Sentinel | None) -> None:
    if sentinel is not None:
        sentinel.close()
    while pending:
        work, *things = pending.popleft()
        work = work if sentinel is None else _Aborted(work, sentinel)
        if not work.is_completed():
            background.hold(work, *things)


def _as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a real view of a complex tensor. A real tensor, or a lazily conjugated one, is returned as it is."""
    return torch.view_as_real(tensor) if tensor.is_complex() and not tensor.is_conj() else tensor
