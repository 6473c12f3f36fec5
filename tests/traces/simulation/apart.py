"""A simulation replaces what the library's modules see. Threads that other tests have left must not find that."""

import os
import pickle
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from coxless_traces.testkit.fork_server import ForkServer

_server = ForkServer(["pytest", "coxless_traces.simulation.generated.search"])
"""These imports and torch's compiler take longer than most simulations."""


def apart[T](function: Callable[..., T], *arguments: object) -> T:
    """Call the function in a process of its own."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "call")
        file.write_bytes(pickle.dumps((function, arguments)))
        pid = _server.start(_call, file, environment=os.environ, output=file)
        try:
            while (code := _server.ended().get(pid)) is None:
                time.sleep(0.02)
        finally:
            _server.kill(pid)
        print(file.with_suffix(".stdout").read_text(encoding="utf-8"), end="")
        assert code == 0, file.with_suffix(".stderr").read_text(encoding="utf-8")
        result: T = pickle.loads(file.read_bytes())
    return result


def _call(file: Path) -> None:
    called, given = pickle.loads(file.read_bytes())
    file.write_bytes(pickle.dumps(called(*given)))
