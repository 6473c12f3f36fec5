"""The insides of torch's DataLoader, and of its workers."""

import ctypes
import multiprocessing
import signal
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch._utils import ExceptionWrapper as ExceptionWrapper
from torch.utils.data import DataLoader, dataloader
from torch.utils.data._utils import fetch, signal_handling, worker

from coxless._internal.patching import wrapped

ITERATOR = "_iterator"
"""The attribute in which a loader keeps the iterator of its persistent workers."""
ITERATOR_CLASS: Any = dataloader._BaseDataLoaderIter
StreamFetcher, EndOfStream = fetch._IterableDatasetFetcher, worker._IterableDatasetStopIteration
"""What reads a stream in a worker, and what that worker sends at its end."""


def check_loader(loader: DataLoader[Any]) -> None:
    """Raises RuntimeError if a loader lacks a private attribute that is needed to resume a pass."""
    if missing := [name for name in (ITERATOR, "_index_sampler") if not hasattr(loader, name)]:
        raise RuntimeError(
            f"the DataLoader of torch {torch.__version__} has no {missing[0]}, which coxless needs to resume a "
            "pass. It is tested with torch 2.16"
        )


def batches_given(iterator: object) -> int | None:
    """How many batches an iterator has given; None if it is not one of torch's."""
    return getattr(iterator, "_num_yielded", None)


def attribute_of(iterator: Any, name: str, given: int) -> Any:
    """Return a private attribute of torch's iterator, whose pass has given so many batches. Raises AttributeError."""
    if not (isinstance(iterator, ITERATOR_CLASS) and name.startswith("_") and not name.startswith("__")):
        raise AttributeError(f"the iterator of a tracked loader has no attribute {name!r}")
    found = given if name == "_num_yielded" else getattr(iterator, name)  # a resumed one has skipped batches
    if name != "_shutdown_workers" and getattr(found, "__self__", None) is iterator:
        raise AttributeError(f"{name}() would move a tracked loader unseen by its savepoints: use iter() and next()")
    return found


def replace_indices(iterator: Any, indices: Iterator[Any]) -> None:
    """Give the workers these indices from now on, in place of the sampler's."""
    iterator._sampler_iter = indices


def end_workers(iterator: object) -> None:
    """End the workers of a DataLoader's iterator, or close a generator around one."""
    if end := getattr(iterator, "_shutdown_workers", None) or getattr(iterator, "close", None):
        end()


def wrapping_worker_signals(wrapper: Callable[..., None]) -> AbstractContextManager[None]:
    """As `wrapped`, for the function with which a new worker installs its signal handlers."""
    return wrapped(signal_handling, "_set_worker_signal_handlers", wrapper)


def copy_worker_sigterm_handler(number: int) -> None:
    """In a worker, install torch's native handler of SIGTERM for this signal too.

    Unlike one in Python, it also ends a worker that is stuck, and with the exit code that its loader expects.
    """
    libc, action = ctypes.CDLL(None), ctypes.create_string_buffer(256)  # larger than `struct sigaction`
    libc.sigaction(signal.SIGTERM, None, action)
    libc.sigaction(number, action, None)


def terminating_workers_by(number: int) -> AbstractContextManager[None]:
    """For the workers that loaders fork within the block, `terminate()` sends this signal in place of SIGTERM."""

    def register(of_torch: Callable[..., None], key: int, pids: tuple[int, ...]) -> None:
        of_torch(key, pids)
        for popen in (vars(each)["_popen"] for each in multiprocessing.active_children() if each.pid in pids):
            if popen.method == "fork":  # at exit, multiprocessing calls this method and not that of the process
                popen.terminate = partial(type(popen)._send_signal, weakref.proxy(popen), number)

    return wrapped(signal_handling, "_set_worker_pids", register)
