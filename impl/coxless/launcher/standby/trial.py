"""Tries an import in a fork that is thrown away, and stops it before it changes anything outside that process.

It takes a fork because an audit hook cannot be removed, and would slow the ranks.
"""

import json
import os
import random
import shutil
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, NoReturn

from coxless._internal.import_hook import ImportHook
from coxless._internal.pytorch.device_init import forbid_devices
from coxless.launcher.standby.files import globals_of, stamp
from coxless.launcher.standby.preamble import is_core

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_FORBIDDEN = {
    "socket.connect": "its import opens a connection",
    "socket.sendto": "its import sends a packet",
    "os.chdir": "its import changes the working folder",
    "os.system": "its import runs a shell",
}
_MAY_DIFFER = (
    "numpy.random.mtrand._rand",  # each fork seeds it
    "numpy.f2py.rules.generationtime",
    "transformers.utils.hub.SESSION_ID",
    "diffusers.utils.hub_utils.SESSION_ID",
    "joblib._multiprocessing_helpers.name",
    # The context keys of OpenTelemetry, which wandb imports. Each has a UUID, and never leaves its process.
    *("._SPAN_KEY", "._BAGGAGE_KEY", "._ON_EMIT_RECURSION_COUNT_KEY"),
    *("._SUPPRESS_INSTRUMENTATION_KEY", "._SUPPRESS_HTTP_INSTRUMENTATION_KEY"),
    "__file__",  # of generated modules
)
"""Globals that each process has its own value of, and on which no result depends."""


class Trial(NamedTuple):
    """What an import has done."""

    unfit: str
    """Why the standby must not make it; "" if it may."""
    read: dict[str, str]
    """The files that it has tried to read, with their stamps."""
    values: dict[str, int]
    """`plain_globals` of the new modules."""


def plain_globals(modules: Iterable[str]) -> dict[str, int]:
    """Hashes of the numbers, strings and generators in these modules. A pid, a time or a random seed shows in them."""
    found = {}
    for module in modules:
        if not is_core(module) and module.partition(".")[0] not in sys.stdlib_module_names:
            for name, value in globals_of(module).items():
                if (state := _state_of(value)) is not None and not f"{module}.{name}".endswith(_MAY_DIFFER):
                    found[f"{module}.{name}"] = hash(state)
    return found


def _state_of(value: Any) -> object:
    kind = type(value)
    if kind in (int, bool, str, bytes, uuid.UUID):
        return value
    if kind is float or kind.__module__ in ("datetime", "pathlib"):
        return repr(value)  # the hash of a NaN is its address
    if kind is random.Random:
        return value.getstate()
    if kind.__name__ in ("Generator", "RandomState") and kind.__module__.startswith("numpy."):
        return repr(value.get_state() if kind.__name__ == "RandomState" else value.bit_generator.state)
    if kind is dict and "COXLESS_RESCUE" in value:  # a copy of the environment, which in a rank would have RANK
        return os.getpid()
    return None


def tried(load: Callable[[], str]) -> Trial:
    """Call `load` in a fork. It imports, and returns why that is unfit."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            _Observer(writer).run(load)
        finally:
            os._exit(1)
    os.close(writer)
    with open(reader, "rb") as pipe:
        answer = pipe.readline()
    os.waitpid(pid, 0)
    return Trial(*json.loads(answer)) if answer.endswith(b"\n") else Trial("its import ends the process", {}, {})


class _Observer:
    """The fork's side."""

    def __init__(self, pipe: int) -> None:
        self._pipe, self._before = pipe, set(sys.modules)
        self._read: dict[str, str] = {}
        self._temporary: list[str] = []
        self._ended = False

    def run(self, load: Callable[[], str]) -> NoReturn:
        for name in ("RANK", "LOCAL_RANK"):  # only native code sees these
            os.putenv(name, "1")
        # A context would take memory on a device on which a rank trains.
        ImportHook({"torch": lambda: forbid_devices(lambda: self._end("its import uses a device"))}, ()).install()
        sys.addaudithook(self._audit)
        self._end(load())

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._ended:
            return
        if event in _FORBIDDEN:
            self._end(_FORBIDDEN[event])
        elif event in ("tempfile.mkdtemp", "tempfile.mkstemp"):
            self._temporary.append(os.path.abspath(os.fsdecode(arguments[0])))
        elif event == "open":
            self._access(arguments[0], writes=bool(arguments[2] & _WRITES), creates=bool(arguments[2] & os.O_EXCL))
        elif event == "shutil.rmtree" or (event == "os.remove" and arguments[1] == -1):
            self._access(arguments[0], writes=True)
        elif event == "os.rename":
            self._access(arguments[1], writes=True)

    def _access(self, path: Any, *, writes: bool, creates: bool = False) -> None:
        if isinstance(path, int):
            return
        file = os.path.abspath(os.fsdecode(path))
        if file.startswith(("/proc/", "/sys/", os.devnull, *self._temporary)) or ".pyc" in os.path.basename(file):
            return
        if creates and not os.path.lexists(file):
            self._temporary.append(file)
        elif writes and not (os.path.isdir(file) and path == tempfile.tempdir):  # TemporaryFile opens the folder
            self._end(f"its import writes to {file}")
        elif not os.path.isdir(file):
            self._read.setdefault(file, stamp(file))

    def _end(self, unfit: str) -> NoReturn:
        self._ended = True
        for each in filter(os.path.lexists, self._temporary):
            (shutil.rmtree if os.path.isdir(each) else os.remove)(each)
        values = {} if unfit else plain_globals(sys.modules.keys() - self._before)
        with open(self._pipe, "w", encoding="ascii") as pipe:
            print(json.dumps(Trial(unfit, self._read, values)), file=pipe)
        os._exit(0)
