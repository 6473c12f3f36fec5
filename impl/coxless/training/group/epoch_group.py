"""Abortable process groups: each lasts for one membership epoch, and a failed collective fails on all ranks.

Gloo does not notice every crash: the neighbours of a killed rank get an error, and the others hang until the timeout.
So no wait blocks in the backend for long. It regularly asks the crew whether the step can still complete (`watch`). A
rank that gets an error closes the group, and its closed sockets release the ranks that still wait.

Any other backend is taken for NCCL, which reports no death at all, and has to be aborted (`sentinel.py`). After an
abort its collectives complete with wrong results, on the other ranks too. So a result is valid only after a further
all-reduce has shown that no rank aborted (`EpochGroup.confirm`), or after all ranks have voted for the step.
"""

from __future__ import annotations

import hashlib
import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from coxless._internal.pytorch.error_texts import reason_of
from coxless._internal.reasons import Death, Elsewhere, reason_in
from coxless.errors import CollectiveError, CoxlessError
from coxless.stores.blocking_calls import leak_in_forks, start_in_torch
from coxless.stores.torch_stores import close_store, fresh_clone, interrupt_waits, is_transient
from coxless.training.group.direct_sum import DirectSum, suits
from coxless.training.group.gloo_sockets import keep_gloo_alive
from coxless.training.group.nccl import ALIASES, current_accelerator, make_current, make_nccl, prepare_environment
from coxless.training.group.pending_work import Background, drop_gloo, poll, wait_in_gloo
from coxless.training.group.scheduling import batch_threads
from coxless.training.group.sealed_store import NamedPrefix, SealedStore
from coxless.training.group.sentinel import Sentinel, overdue
from coxless.training.group.spare_connections import Spares
from coxless.training.group.watch_schedule import WATCH_AFTER, WATCH_EVERY, WatchSchedule

logger = logging.getLogger(__name__)

Watch = Callable[[], "str | None"]
IsCalm = Callable[[float, float], bool]
"""Takes the seconds waited so far, and the seconds of a usual wait. Returns whether to skip the poll for faults."""
MakeBackend = Callable[[Store, int, int, timedelta], Any]


def make_gloo(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """Creates a Gloo process group with TCP keep-alive, whose addresses in the store carry a checksum.

    The interface is chosen as everywhere in torch: GLOO_SOCKET_IFNAME, else the one of the host name.
    """
    sealed = SealedStore(store, size)
    with batch_threads():
        group = dist.ProcessGroupGloo(sealed, rank, size, timeout)
    weakref.finalize(group, _forget, sealed).atexit = False  # keeps `sealed` alive as long as the group
    if size > 1:
        keep_gloo_alive(sealed.addresses.values())
    return group


def _never(waited: float, usual: float) -> bool:
    return False


def _forget(store: SealedStore) -> None:
    pass


BACKENDS: dict[str, MakeBackend] = {"gloo": make_gloo, "nccl": make_nccl}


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
        self.waited = 0.0
        """The seconds spent so far in waiting for collectives."""
        self.progressed: Callable[[], object] = lambda: None
        """A callback that a state transfer calls between its collectives, to show that this rank does not hang."""
        self._is_calm: IsCalm = _never
        self._backend = backend  # None when closed, or in a group of one
        self._watch, self._schedule, self._background = watch, WatchSchedule(size), background
        self._timeout, self._device, self._name = timeout.total_seconds(), device, name
        self._closed = False
        self._pending: deque[_Pending] = deque()
        self._sentinel: Sentinel | None = None
        self._confirmations = 0
        self._unconfirmed = False
        self._used = torch.device("cpu")  # the device of the latest collective
        if backend is not None and type(backend) is not dist.ProcessGroupGloo:
            self._sentinel = Sentinel(backend, self._timeout, lookout, device)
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
    def timeout(self) -> float:
        """The longest time that a collective may take, in seconds."""
        return self._timeout

    @property
    def backend(self) -> Any:
        """The underlying torch backend, for a caller that runs collectives itself; None if closed or of size 1."""
        return self._backend

    @property
    def closed(self) -> bool:
        """Whether the group is closed, so that each collective raises `CollectiveError`."""
        return self._closed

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
        if self.size == 1 and not self._closed:
            output.copy_(input)
        self._start_in_place(
            lambda backend, came: backend.allgather(
                [list(came.view(self.size, -1).unbind())], [input.to(came.device).contiguous()]
            ),
            output,
        )
        self.finish()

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

        All participants must call it, since it all-reduces a fresh pseudo-random number, which each rank sends only
        after its own collectives have completed. A wrong sum reveals an abort: it closes the group, and raises
        CollectiveError.

        Does nothing with Gloo, or if no collective has completed since the last `confirm` or `voted`.
        """
        if not self._unconfirmed:
            return
        self._unconfirmed, self._confirmations = False, self._confirmations + 1
        digest = hashlib.sha256(f"{self._name} {self._confirmations}".encode()).digest()
        token = 1 + int.from_bytes(digest[:4], "big")
        total = torch.full((1,), token, dtype=torch.float64, device=self._used)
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
        self._closed, abort = True, not all(each.work.is_completed() for each in self._pending)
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
        device, cpu = self._device, torch.device("cpu")
        for self._used in dict.fromkeys([cpu, device or cpu] if guess else [device or cpu]):
            self._unconfirmed, self._confirmations = True, 0
            self._device = self._used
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

        Any backend but Gloo gets a copy of a tensor that is not contiguous, or that is on the CPU while the backend
        needs another device. The result is copied back on completion.
        """
        device = (self._device or tensor.device) if tensor.is_cpu else tensor.device
        if self._sentinel is None or (tensor.is_contiguous() and tensor.device == device):
            self._start(lambda backend: launch(backend, tensor), tensor)
        else:
            copy = tensor.detach().to(device, copy=True, memory_format=torch.contiguous_format)
            self._start(lambda backend: launch(backend, copy), copy, partial(tensor.detach().copy_, copy))

    def _start(
        self, launch: Callable[[Any], Any], tensor: torch.Tensor, then: Callable[[], object] = lambda: None
    ) -> None:
        if self._closed:
            raise CollectiveError(Elsewhere("the process group of this epoch is closed"))
        if self.size == 1:
            return
        self.confirm()  # after a wrong result, this rank might start a different collective than the other ranks
        self._launch(launch, tensor, then)

    def _launch(
        self, launch: Callable[[Any], Any], tensor: torch.Tensor, then: Callable[[], object] = lambda: None
    ) -> None:
        sentinel = self._sentinel
        if sentinel is not None:
            sentinel.expect(None)
        if (reason := self._aborted()) is None:
            try:
                work = launch(self._backend)
            except CoxlessError:
                raise
            except RuntimeError as error:
                reason = self._aborted() or reason_of(error)
            else:
                self._pending.append(_Pending(work, self._backend, tensor, then))
                if sentinel is not None:
                    self._used = tensor.device
                    sentinel.expect(work)
                return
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
        wait = wait_in_gloo if self._sentinel is None else poll
        began = time.monotonic()
        deadline = began + self._timeout
        for seconds, early in self._schedule.pauses():
            if wait(work, seconds):
                break
            is_calm = self._is_calm(time.monotonic() - began, self._schedule.usual)
            trouble = self._aborted() or (None if is_calm else self._watch())
            if early and trouble is not None and not isinstance(trouble, Death):
                trouble = self._aborted()
            if self._sentinel is not None:
                self._sentinel.looked()
                trouble = trouble or (overdue(self._timeout) if time.monotonic() > deadline else None)
            if trouble is not None and not work.is_completed():
                return trouble
        try:
            work.wait()  # returns, or raises, at once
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


def _park(pending: deque[_Pending], background: Background, sentinel: Sentinel | None) -> None:
    if sentinel is not None:
        sentinel.close()
    while pending:
        entry = pending.popleft()
        if not entry.work.is_completed():
            background.hold(*entry)


def open_group(
    store: Store,
    epoch: str,
    index: int,
    size: int,
    *,
    watch: Watch,
    background: Background,
    backend: str | MakeBackend = "gloo",
    timeout: timedelta = timedelta(minutes=5),
    device: torch.device | None = None,
    lookout: Watch | None = None,
    spares: Spares | None = None,
    is_calm: IsCalm = _never,
) -> EpochGroup:
    """Creates an abortable process group of `size` ranks, which rendezvous in `store` under the name `epoch`.

    The rendezvous blocks inside the backend until all ranks have come, and, on a store that is stopped, until the store
    resumes. So it runs on a thread and a connection of its own, and is abandoned when `watch` reports a problem, or
    after `timeout`.

    A group of one rank needs no backend. A backend other than "gloo" is tried all the same, and a failure is logged.

    Args:
        store: The store in which the ranks exchange their addresses.
        epoch: The name of the rendezvous. Use each name once: its keys keep the addresses of the ranks that used it.
        index: This rank's index in the group.
        size: The number of ranks.
        watch: Returns why the rendezvous or a collective cannot complete, or None. The thread that waits polls it.
        background: Keeps abandoned collectives alive until they end.
        backend: "gloo", "nccl", or a function that creates a backend from store, rank, size and timeout.
        timeout: How long the rendezvous, and each collective, may take.
        device: The device on which a backend other than Gloo takes tensors. None tries the CPU, then the current GPU.
        lookout: As `watch`, but polled by a watchdog thread while nobody waits for a collective. Unused with Gloo.
        spares: A cache of idle store connections. The rendezvous takes one, and puts it back once Gloo has connected.
        is_calm: Takes the seconds waited and the seconds of a usual wait. While it returns True, `watch` is not called.

    Raises:
        CollectiveError: The rendezvous has failed, or was abandoned.
        CorruptStoreError: A key of the rendezvous has a value that no participant wrote.
        ValueError: The backend is unknown, or refuses the device.
    """
    backend = ALIASES.get(backend, backend) if isinstance(backend, str) else backend
    if isinstance(backend, str) and backend not in BACKENDS:
        raise ValueError(
            f"backend {backend!r} is not one of {', '.join(BACKENDS)}; pass a function that makes the group instead"
        )
    make = BACKENDS[backend] if isinstance(backend, str) else backend
    if backend != "gloo":
        prepare_environment(timeout)
    elif size == 1:
        return EpochGroup(None, index, size, watch=watch, background=background)
    own_device = None if backend == "gloo" else device or current_accelerator()
    met, left = threading.Event(), threading.Event()
    made: list[EpochGroup] = []
    failures: list[BaseException] = []
    waited_in: list[Store] = []  # while the backend is being made

    def meet() -> None:
        try:
            make_current(own_device)
            with ExitStack() as opened:
                own = fresh_clone(store) if spares is None else spares.take(store)
                opened.callback(close_store, own)
                waited_in.append(own)
                if left.is_set():
                    interrupt_waits(own)
                own.set_timeout(timeout)  # else a `get` of a deleted address waits for five minutes
                new = leak_in_forks(make(NamedPrefix(prefix_of_meeting(epoch), own), index, size, timeout))
                waited_in.clear()
                if spares is not None and backend == "gloo" and not left.is_set() and spares.keep(store, own):
                    opened.pop_all()
                # The backend may use its store as long as it lives. An EtcdStore does not close itself.
                weakref.finalize(new, background.call, opened.pop_all().close).atexit = False
            options: dict[str, Any] = {"timeout": timeout, "device": own_device, "lookout": lookout, "name": epoch}
            made.append(group := EpochGroup(new, index, size, watch=lambda: None, background=background, **options))
            if left.is_set():
                group.close()
            else:
                group._connect(guess=device is None)
        except BaseException as error:  # noqa: BLE001  (raised below, in the caller's thread)
            if not left.is_set():
                failures.append(error)
        waited_in.clear()
        met.set()

    # If this call gives up, `made` dies with the thread: a group without pending work is destroyed without blocking.
    start_in_torch(meet, f"coxless-group-{epoch}", timeout.total_seconds())
    try:
        _await_meeting(met, failures, watch, is_calm, timeout.total_seconds())
    except BaseException as error:
        left.set()
        failures.clear()  # a traceback holds the connection to the store
        # A wait that returned while the interpreter ends would abort the process.
        _interrupt(list(waited_in))
        while made:
            made.pop().abort("this rank has left the meeting")
        if size > 1 or not isinstance(error, CollectiveError | ValueError):
            raise
        logger.warning("this rank is alone and goes on, but its backend would not work with others: %s", error)
    if size == 1:
        while made:
            made.pop().close()
        return EpochGroup(None, index, size, watch=watch, background=background)
    made[0]._watch, made[0]._is_calm = watch, is_calm  # set late: the rendezvous thread must not call them
    return made.pop()


def _interrupt(stores: list[Store]) -> None:
    for store in stores:
        interrupt_waits(store)


def _await_meeting(
    met: threading.Event, failures: list[BaseException], watch: Watch, is_calm: IsCalm, timeout: float
) -> None:
    wait, began = WATCH_AFTER, time.monotonic()
    deadline = began + timeout + WATCH_EVERY  # the backend's own error says more
    while not met.wait(wait):
        trouble = None if is_calm(time.monotonic() - began, 0.0) else watch()
        if trouble is None and time.monotonic() > deadline:
            trouble = f"not all have met within {timeout:g} s"
        if trouble is not None and not met.is_set():
            raise CollectiveError(Elsewhere(f"while the group was made: {trouble}"))
        wait = WATCH_EVERY
    if failures:
        # Not a network error, so a retry would fail in the same way.
        if not is_transient(failures[0]) and not isinstance(failures[0], CollectiveError):
            raise failures[0]
        kind = Elsewhere if isinstance(reason_in(failures[0]), Elsewhere) else str
        raise CollectiveError(kind(f"while the group was made: {reason_of(failures[0])}"))


def prefix_of_meeting(epoch: str) -> str:
    """Returns the prefix of the store keys of the rendezvous named `epoch`."""
    return f"process_group:{epoch}"


def _as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a real view of a complex tensor. A real tensor, or a lazily conjugated one, is returned as it is.

    The Gloo of torch 2.6 takes no complex numbers.
    """
    return torch.view_as_real(tensor) if tensor.is_complex() and not tensor.is_conj() else tensor
