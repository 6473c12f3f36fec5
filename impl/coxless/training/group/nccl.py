"""Sets NCCL up for aborts, so that the death of one rank does not end the others.

Torch has two backends for it: nccl2, and the older one of torch 2.11. Both run here without their watchdog thread. The
older one's ends the process after a CUDA error, and sleeps for a minute after any other. That of nccl2 is joined by
each abort, and it may be stuck in the driver until that abort. So `link_error` asks NCCL itself for network errors.
"""

import ctypes
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from coxless._internal.pytorch.c10d import communicator_of, set_timeout
from coxless._internal.pytorch.private import custom_device_type
from coxless._internal.reasons import Elsewhere
from coxless.protocol.variables import set_within, variable
from coxless.runtime.config import prepare_nccl
from coxless.training.group.sealed_store import SealedStore

ALIASES = {"nccl-legacy": "nccl", "nccl2": "nccl"}
"""Torch's other names of a backend. `make_nccl` uses `ProcessGroupNCCL` for all."""
GREETING = b"nccl "
"""How the value begins that a rank writes to the store where one with Gloo writes its address."""
FIRST_LIMIT, SHORTEST_LIMIT, MARGIN = 30.0, 5.0, 3
"""NCCL may take MARGIN times as long to connect as it ever has, and at least SHORTEST_LIMIT seconds. FIRST_LIMIT
applies if no participant has connected before."""
_NONBLOCKING = "TORCH_NCCL_USE_COMM_NONBLOCKING"
_SUCCESS, _IN_PROGRESS = 0, 7  # of ncclResult_t


class _Environment:
    """The variables that torch reads for each backend. They are set only while coxless makes one.

    So a process group of the script, such as FSDP's, keeps torch's watchdog.
    """

    def __init__(self) -> None:
        self._lock, self._users, self._undo = threading.Lock(), 0, ExitStack()

    @contextmanager
    def __call__(self) -> Iterator[None]:
        values = {
            "TORCH_NCCL_BLOCKING_WAIT": "1",  # no watchdog
            "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",  # or a launch after an error aborts, or ends the process
            _NONBLOCKING: variable(_NONBLOCKING, os.environ) or "1",  # a blocking communicator may wait for ever
        }
        with self._lock:
            prepare_nccl(os.environ)
            self._undo.enter_context(set_within(os.environ, values))
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:  # the thread of an abandoned rendezvous may still be inside
                    self._undo.close()


class _Limit:
    """How long NCCL may take to connect once all ranks are there. Nothing but this limit can interrupt it."""

    def __init__(self) -> None:
        self.seconds = 0.0
        """What this process asks for. 0 before it has connected, or run out of time."""
        self._longest = 0.0

    @contextmanager
    def attempt(self, limit: float) -> Iterator[None]:
        """Time an attempt to connect, and derive the next limit. One that has used up its `limit` may need more."""
        began = time.monotonic()
        try:
            yield
        except RuntimeError:
            if time.monotonic() - began >= limit:
                self.seconds = MARGIN * limit
            raise
        self._longest = max(self._longest, time.monotonic() - began)
        self.seconds = max(SHORTEST_LIMIT, MARGIN * self._longest)


abortable = _Environment()
"""Returns a context in which a new NCCL backend is abortable, and never ends the process."""
connecting: defaultdict[torch.device | None, threading.Lock] = defaultdict(threading.Lock)
"""For each GPU, a lock that is held while NCCL connects on it. An abandoned attempt ends with an abort."""
_limit = _Limit()


def default_backend(model: torch.nn.Module) -> str:
    """Return "nccl" if all parameters of the model are on one GPU, and "gloo" otherwise."""
    devices = {parameter.device for parameter in model.parameters()}
    return "nccl" if [each.type for each in devices] == ["cuda"] and dist.is_nccl_available() else "gloo"


def gpu_for(device: torch.device | None) -> torch.device | None:
    """Return the GPU on which NCCL connects for tensors on `device`: that one, or else this thread's current one."""
    if (device is not None and device.type == "cuda" and device.index is not None) or not torch.cuda.is_available():
        return device
    return torch.device("cuda", torch.cuda.current_device())


def make_nccl(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """Create an NCCL process group for this thread's current GPU. Raises ValueError without NCCL or a GPU."""
    if not hasattr(dist, "ProcessGroupNCCL"):
        raise ValueError(
            f'the backend is "nccl", and torch {torch.__version__} was built without it: install a torch for CUDA, or '
            'take "gloo"'
        )
    if not torch.cuda.is_available():
        raise ValueError('the backend is "nccl", and this process sees no GPU: give it one, or take "gloo"')
    device, options = torch.device("cuda", torch.cuda.current_device()), dist.ProcessGroupNCCL.Options()
    is_nccl2 = dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)
    limit = min(timeout.total_seconds(), _await_all(store, rank, size))
    set_timeout(options, timedelta(seconds=limit))
    with abortable(), _limit.attempt(limit) if size > 1 else nullcontext():  # one rank shows nothing of the network
        options.config.blocking = int(variable(_NONBLOCKING, os.environ) == "0")
        if is_nccl2:
            backend = dist.ProcessGroupNCCL(store, rank, size, options, device)
        else:
            backend = dist.ProcessGroupNCCL(store, rank, size, options)
            backend.eager_connect_single_device(device)  # or a launch would, and an abort could miss it
    backend.set_timeout(timeout)
    return backend


def _await_all(store: Store, rank: int, size: int) -> float:
    """Wait in the store, where a wait can be interrupted, for all ranks. Return the longest limit that one asks for."""
    sealed = SealedStore(store, size)
    sealed.set(f"0/{rank}", GREETING + str(_limit.seconds).encode())
    values = [sealed.get(f"0/{index}") for index in range(size)]
    if not all(value.startswith(GREETING) for value in values):
        raise RuntimeError(Elsewhere("a participant uses Gloo, and this rank NCCL"))
    return max(float(value.removeprefix(GREETING)) for value in values) or FIRST_LIMIT


def is_nccl(backend: object) -> bool:
    """Whether this is torch's backend for NCCL."""
    return type(backend) is getattr(dist, "ProcessGroupNCCL", None)


def link_error(backend: Any) -> str | None:
    """Return the error of the network that NCCL has met, if any. It makes no CUDA call, so it does not block.

    Do not call it during a launch or an abort. It returns None for any other backend.
    """
    if not is_nccl(backend) or (library := _library()) is None or not (communicator := communicator_of(backend)):
        return None
    status = ctypes.c_int(_SUCCESS)
    library.ncclCommGetAsyncError(ctypes.c_void_p(communicator), ctypes.byref(status))
    if status.value in (_SUCCESS, _IN_PROGRESS):
        return None
    return f"NCCL error: {library.ncclGetErrorString(status).decode()}"


@cache
def _library() -> ctypes.CDLL | None:
    """NCCL's functions, as the loader has resolved them for torch. None if torch was linked statically."""
    try:
        ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD | os.RTLD_GLOBAL)
    except OSError:
        return None
    library = ctypes.CDLL(None)
    library.ncclGetErrorString.restype = ctypes.c_char_p
    return library


def current_accelerator() -> torch.device | None:
    """The GPU, or other device, that this thread computes on; None if it uses none."""
    for kind in ("cuda", "xpu", custom_device_type()):
        module = getattr(torch, kind, None)
        if getattr(module, "is_initialized", bool)():
            return torch.device(kind, getattr(module, "current_device", int)())
    return None


def make_current(device: torch.device | None) -> None:
    """Make `device`, if any, current on this thread. A new thread starts on device 0, whatever the script has set."""
    if device is not None and device.index is not None and device.type != "cpu":
        getattr(getattr(torch, device.type, None), "set_device", int)(device.index)
