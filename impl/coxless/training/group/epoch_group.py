"""Process groups that live as long as an epoch, and collectives that give up together.

A collective of Gloo does not notice every crash: the neighbours of a killed rank get an error, the others hang until
the group's timeout. So nothing here blocks in the backend for long. After a short while the crew is asked whether the
step can still complete (`watch`). Whoever gets an error drops the group, which closes its sockets and so frees those
still in it.
"""

from __future__ import annotations

import logging
import re
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from coxless.errors import CollectiveError, CoxlessError
from coxless.protocol.operations import ConnectionBroken
from coxless.stores.blocking_calls import leak_in_forks, start_in_torch
from coxless.stores.connection import Connection
from coxless.stores.outage import Outage
from coxless.stores.torch_stores import close_store, fresh_clone, is_transient
from coxless.training.group.direct_sum import DirectSum, suits
from coxless.training.group.pending_work import Background
from coxless.training.group.scheduling import batch_threads
from coxless.training.group.sealed_store import NamedPrefix, SealedStore

logger = logging.getLogger(__name__)

Watch = Callable[[], "str | None"]
MakeBackend = Callable[[Store, int, int, timedelta], Any]

WATCH_AFTER = (
    0.05  # seconds of waiting before the crew is asked for the first time: a healthy collective is over by then
)
WATCH_EVERY = 0.1  # seconds between two questions
RECONNECT_LIMIT = 5.0  # seconds
FIRST_NAP, LONGEST_NAP = 50e-6, 1e-3  # seconds between two looks at pending work; grows by half each time


def make_gloo(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """A Gloo group.

    The interface is chosen as everywhere in torch: GLOO_SOCKET_IFNAME, else the one of the host name.
    """
    sealed = SealedStore(store)
    with batch_threads():
        group = dist.ProcessGroupGloo(sealed, rank, size, timeout)
    weakref.finalize(group, _forget, sealed).atexit = False  # keeps it alive as long as the group
    return group


def _forget(store: SealedStore) -> None:
    pass


def make_nccl(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """An NCCL group on the current CUDA device."""
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    return dist.ProcessGroupNCCL(store, rank, size, options)


BACKENDS: dict[str, MakeBackend] = {"gloo": make_gloo, "nccl": make_nccl}


class EpochGroup:
    """The process group of one epoch: `size` participants, of which this is number `index`.

    Every collective either completes, or raises `CollectiveError` and leaves the group closed. Several can be started
    before the first is waited for. All participants have to start the same ones in the same order.
    """

    def __init__(self, backend: Any, index: int, size: int, *, watch: Watch, background: Background) -> None:
        self.index = index
        self.size = size
        self._backend = backend  # None when closed, or when there is nobody to talk to
        self._watch = watch
        self._closed = False
        self._pending: deque[_Pending] = deque()
        self._park = partial(_park, self._pending, background)
        if size > 1:
            background.start()  # no thread can be started any more when the process ends
            # A group that is dropped with pending work would block until its timeout, at the end of the process as
            # well.
            weakref.finalize(self, self._park)

    @property
    def closed(self) -> bool:
        """Whether no collective is possible any more."""
        return self._closed

    def all_reduce(self, tensor: torch.Tensor) -> None:
        """Replaces `tensor` by the sum over all participants, bit-identical on all of them."""
        self.start_all_reduce(tensor)
        self.finish()

    def start_all_reduce(self, tensor: torch.Tensor) -> None:
        """Begins what `all_reduce` does. Nobody may touch `tensor` until `finish` returns."""
        self._start(lambda backend: backend.allreduce([tensor]), tensor)

    def direct_sum(self, tensor: torch.Tensor) -> DirectSum | None:
        """Returns a quicker way than `start_all_reduce` to sum this flat tensor, if there is one."""
        gloo = isinstance(self._backend, dist.ProcessGroupGloo)
        return DirectSum(tensor, self.index, self.size) if gloo and suits(tensor, self.size) else None

    def start_direct(self, direct: DirectSum) -> None:
        """As `start_all_reduce`, for the tensor that `direct_sum` was given."""
        direct.fill()
        came, rows = direct.came, direct.rows
        self._start(lambda backend: backend.alltoall_base(came, direct.sent, rows, rows), came, direct.add)

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        """Replaces `tensor` by that of participant `source`."""
        self.start_broadcast(tensor, source)
        self.finish()

    def start_broadcast(self, tensor: torch.Tensor, source: int) -> None:
        """Begins what `broadcast` does. Nobody may touch `tensor` until `finish` returns."""
        options = dist.BroadcastOptions()
        options.rootRank, options.rootTensor = source, 0
        self._start(lambda backend: backend.broadcast([tensor], options), tensor)

    def finish(self) -> None:
        """Waits until all that was started has completed."""
        while self._pending:
            try:
                trouble = self._wait(self._pending[0].work)
            except BaseException:  # Ctrl-C, or what `watch` raises
                self.close()
                raise
            if trouble is not None:
                self.close()
                raise CollectiveError(trouble)
            self._pending.popleft().then()

    def close(self) -> None:
        """Drops the group. What is still pending goes on in the background."""
        self._closed = True
        self._park()
        self._backend = None

    def _start(
        self, launch: Callable[[Any], Any], tensor: torch.Tensor, then: Callable[[], None] = lambda: None
    ) -> None:
        if self._closed:
            raise CollectiveError("the process group of this epoch is closed")
        if self.size == 1:
            return
        try:
            work = launch(self._backend)
        except CoxlessError:
            raise
        except RuntimeError as error:
            reason = _reason(error)
        else:
            self._pending.append(_Pending(work, self._backend, tensor, then))
            return
        self.close()
        raise CollectiveError(reason)

    def _wait(self, work: Any) -> str | None:
        """Returns None when the work has completed well, or why it has not or will not."""
        # Gloo's own wait wakes this thread at once, and nothing happens to the work when it returns too early. Other
        # backends abort it.
        wait = _wait_in_gloo if isinstance(self._backend, dist.ProcessGroupGloo) else _poll
        seconds = WATCH_AFTER
        while not wait(work, seconds):
            trouble = self._watch()
            if trouble is not None and not work.is_completed():
                return trouble
            seconds = WATCH_EVERY
        try:
            work.wait()  # returns, or raises, at once
        except CoxlessError:
            raise
        except RuntimeError as error:
            return _reason(error)
        return None


class _Pending(NamedTuple):
    """Work that was started, and what has to live as long as it."""

    work: Any
    backend: Any
    tensor: torch.Tensor
    then: Callable[[], None]
    """What is left to do when it has completed."""


def _park(pending: deque[_Pending], background: Background) -> None:
    while pending:
        entry = pending.popleft()
        if not entry.work.is_completed():
            background.hold(*entry)


def _wait_in_gloo(work: Any, seconds: float) -> bool:
    """Waits so long for the work; says whether it has ended."""
    try:
        work.wait(timedelta(seconds=seconds))
    except CoxlessError:
        raise
    except RuntimeError:
        return bool(work.is_completed())
    return True


def _poll(work: Any, seconds: float) -> bool:
    """As `_wait_in_gloo`, for every backend."""
    deadline = time.monotonic() + seconds
    nap = FIRST_NAP
    while not work.is_completed():
        if time.monotonic() >= deadline:
            return False
        time.sleep(nap)
        nap = min(1.5 * nap, LONGEST_NAP)
    return True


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
) -> EpochGroup:
    """Makes the process group of `epoch` with the other participants, who meet under that name in `store`.

    The meeting blocks inside the backend until all have come, and, on a store that is stopped, until it resumes. It
    runs on a thread and a connection of its own, so that it can be left behind when `watch` gives a reason, or after
    `timeout`. A name is for one meeting: its keys lead to participants of then. Raises `CollectiveError`;
    CorruptStoreError for a key that no participant wrote; ValueError for an unknown backend.
    """
    if isinstance(backend, str) and backend not in BACKENDS:
        raise ValueError(
            f"backend {backend!r} is not one of {', '.join(BACKENDS)}; pass a function that makes the group instead"
        )
    make = BACKENDS[backend] if isinstance(backend, str) else backend
    if size == 1:
        return EpochGroup(None, index, size, watch=watch, background=background)

    met = threading.Event()
    made: list[Any] = []
    failures: list[BaseException] = []

    def meet() -> None:
        try:
            with ExitStack() as opened:
                own = fresh_clone(store)
                opened.callback(close_store, own)
                own.set_timeout(timeout)  # else a `get` of a deleted address waits for five minutes
                made.append(leak_in_forks(make(NamedPrefix(_prefix(epoch), own), index, size, timeout)))
                # The backend may use its store as long as it lives. An EtcdStore does not close itself.
                weakref.finalize(made[0], background.call, opened.pop_all().close).atexit = False
        except BaseException as error:  # noqa: BLE001  (raised below, in the caller's thread)
            failures.append(error)
        met.set()

    # When it is left behind, `made` dies with this thread: an unused group without work is destroyed without waiting.
    start_in_torch(meet, f"coxless-group-{epoch}")
    wait = WATCH_AFTER
    deadline = time.monotonic() + timeout.total_seconds() + WATCH_EVERY  # the backend's own error says more
    while not met.wait(wait):
        trouble = watch()
        if trouble is None and time.monotonic() > deadline:
            trouble = f"not all have met within {timeout.total_seconds():g} s"
        if trouble is not None and not met.is_set():
            raise CollectiveError(f"while the group was made: {trouble}")
        wait = WATCH_EVERY
    if failures:
        # No network's doing: another attempt would end in the same way.
        if not is_transient(failures[0]):
            raise failures[0]
        raise CollectiveError(f"while the group was made: {_reason(failures[0])}")
    return EpochGroup(made.pop(), index, size, watch=watch, background=background)


class Cleaner:
    """Deletes what the meetings of participants have left in the store; for the background thread.

    Over a connection of its own, since the crew's may be blocked in a wait, which is made at first use.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._connection: Connection | None = None

    def delete(self, epoch: str, indices: Iterable[int], *, backend: str | MakeBackend = "gloo") -> None:
        """Delete what these participants of `epoch` have left. Raises CoxlessError or ConnectionBroken; it may be left.

        Gloo leaves one address for each of them, under a known name. Of other backends all that is under the epoch's
        prefix goes. A participant deletes its own; those of the dead are deleted by one of the living. Nobody reads
        them after the epoch.
        """
        mine = list(indices)
        try:
            self._delete(epoch, mine, backend)
        except ConnectionBroken:  # that shows only when it is used
            self._delete(epoch, mine, backend)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._connection is not None:
            self._connection.close()

    def _delete(self, epoch: str, indices: list[int], backend: str | MakeBackend) -> None:
        if self._connection is None:
            self._connection = Connection(self._store, outage=Outage(logging.DEBUG))  # the crew's own say it
        elif self._connection.broken:
            self._connection.reconnect(time.monotonic() + RECONNECT_LIMIT)
        prefix = f"{_prefix(epoch)}/"
        names = [f"{prefix}0/{index}" for index in indices]
        for key in names if backend == "gloo" else self._connection.list_keys():
            if key.startswith(prefix):
                self._connection.delete(key)


def _prefix(epoch: str) -> str:
    return f"process_group:{epoch}"


def _reason(error: BaseException) -> str:
    """What Gloo says, without the place in its source and its advice."""
    line = str(error).partition("\n")[0].partition(" This is typically")[0]
    return re.sub(r"^\[[^\]]*:\d+\] ", "", line) or type(error).__name__
