"""Tells when code outside of the frameworks turns a tensor into Python's or numpy's numbers.

Patches:
    - `Tensor.item`, `tolist`, `numpy` and the conversions to a number or an array, in a new launch while the start of
      the epoch runs again: a value that it computes from later weights does not count as an edit.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor

from coxless._internal.patching import replaced
from coxless.savepoints._internal.introspection.libraries import is_framework

_READS = ("item", "tolist", "numpy", "__array__", "__float__", "__int__", "__bool__")


@contextmanager
def on_tensor_read(tell: Callable[[], None]) -> Iterator[None]:
    """Within the block, call `tell` before each such read. A loader's own reads, as of its seed, do not count."""

    def watched(original: Callable[..., Any]) -> Callable[..., Any]:
        def read(*arguments: Any, **named: Any) -> Any:
            if not is_framework(sys._getframe(1).f_globals):
                tell()
            return original(*arguments, **named)

        return read

    with ExitStack() as installed:
        for name in _READS:
            installed.enter_context(replaced(Tensor, name, watched(getattr(Tensor, name))))
        yield
