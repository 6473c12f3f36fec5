"""The insides of torch's DataLoader, and of its workers."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch._utils import ExceptionWrapper as ExceptionWrapper
from torch.utils.data import DataLoader, dataloader
from torch.utils.data._utils import fetch, signal_handling, worker

from coxless._internal.patching import wrapped

ITERATOR = "_iterator"
"""The attribute in which a loader keeps the iterator of its persistent workers."""
ITERATOR_CLASS: Any = getattr(dataloader, "_BaseDataLoaderIter", ())
StreamFetcher, EndOfStream = fetch._IterableDatasetFetcher, worker._IterableDatasetStopIteration
"""What reads a stream in a worker, and what that worker sends at its end."""


def check_loader(loader: DataLoader[Any]) -> None:
    """Raises RuntimeError if a loader lacks a private attribute that is needed to resume a pass."""
    if missing := [name for name in (ITERATOR, "_index_sampler") if not hasattr(loader, name)]:
        raise RuntimeError(
            f"the DataLoader of torch {torch.__version__} has no {missing[0]}, which coxless needs to resume a "
            "pass. It is tested with torch 2.13"
        )


def batches_given(iterator: object) -> int | None:
    """How many batches an iterator has given; None if it is not one of torch's."""
    return getattr(iterator, "_num_yielded", None)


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
