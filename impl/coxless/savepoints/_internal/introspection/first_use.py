"""Notices the first use of a model. A global forward hook would make `torch.compile` compile it again."""

import sys
import threading
from collections.abc import Callable, Iterable
from types import CodeType

from torch import nn

from coxless._internal.pytorch.compiled import skip_frames
from coxless._internal.pytorch.private import CALL_OF_A_MODULE

_TOOLS = (4, 3)
"""The ids of `sys.monitoring` that Python gives no meaning."""
_METHODS = tuple(each.__code__ for each in (CALL_OF_A_MODULE, nn.Module.state_dict, nn.Module.__getstate__))


class FirstUse:
    """Tells `used` of the first call, copy or `state_dict` of a module after each `start`, in the starting thread.

    It misses a call within a compiled function, and all if other tools have taken the ids of `sys.monitoring`.
    """

    def __init__(self, modules: Iterable[nn.Module], used: Callable[[], None]) -> None:
        self._modules, self._used = set(map(id, modules)), used
        self.thread: int | None = None
        """The one that is watched; None after `stop`."""
        self._tool = next((each for each in _TOOLS if sys.monitoring.get_tool(each) is None), None)
        if self._tool is not None:
            sys.monitoring.use_tool_id(self._tool, "coxless")
            sys.monitoring.register_callback(self._tool, sys.monitoring.events.PY_START, self._entered)

    def start(self) -> None:
        """Watch from now on."""
        if self.thread is None:
            self.thread = threading.get_ident()
            self._monitor(sys.monitoring.events.PY_START)

    def stop(self) -> None:
        """Stop watching, so that the methods run at their own speed."""
        if self.thread is not None:
            self.thread = None
            self._monitor(sys.monitoring.events.NO_EVENTS)

    def close(self) -> None:
        """Give the id back."""
        self.stop()
        if self._tool is not None:
            sys.monitoring.register_callback(self._tool, sys.monitoring.events.PY_START, None)
            sys.monitoring.free_tool_id(self._tool)
        self._tool = None

    def _monitor(self, events: int) -> None:
        if self._tool is not None:
            for code in _METHODS:
                sys.monitoring.set_local_events(self._tool, code, events)

    def _entered(self, _code: CodeType, _offset: int) -> None:
        if self.thread == threading.get_ident() and id(sys._getframe(1).f_locals.get("self")) in self._modules:
            self.stop()
            self._used()


skip_frames(FirstUse._entered)
