"""Context managers that make a random search reproducible and fast, whatever else the process has loaded."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from unittest import mock

_ALLOCATIONS = 50_000
"""Allocations between garbage collections. Cached states have no cycles, so frequent scans would free nothing."""


@contextmanager
def without_local_constants() -> Iterator[None]:
    """Make Hypothesis's examples depend on the seed alone.

    Hypothesis also draws constants from the source of the imported modules outside site-packages, and has no setting
    against that. So a checkout and an installed wheel would get different examples.
    """
    try:
        providers = import_module("hypothesis.internal.conjecture.providers")
        _, none, cached = providers._get_local_constants, providers.Constants, providers.CONSTANTS_CACHE.cache
    except ImportError, AttributeError:  # a version without these internals
        providers = None
    if providers is None:
        yield
        return
    cached.clear()
    try:
        with mock.patch.object(providers, "_get_local_constants", none):
            yield
    finally:
        cached.clear()


@contextmanager
def rare_collections() -> Iterator[None]:
    """Run Python's garbage collector less often inside the `with` block, to speed up a search."""
    first, *others = gc.get_threshold()
    gc.set_threshold(first and max(first, _ALLOCATIONS))
    try:
        yield
    finally:
        gc.set_threshold(first, *others)
