"""What the process of a rank does in a test: a function or a script, with faults at exact points."""

import atexit
import faulthandler
import gc
import io
import os
import pickle
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any, NamedTuple, NoReturn

from coxless._internal.introspection.heap import instances
from coxless.runtime import fault_injection
from coxless.stores.address import TcpAddress, parse
from coxless_traces.testkit.faults import Fault, places


class Function(NamedTuple):
    """A function as another process can load it."""

    module: str
    file: str | None
    """That of the module. pytest may know a module by a name by which nobody else can import it."""
    pickled: bytes

    def load(self) -> Callable[[], Any]:
        if self.file is not None:
            _import(self.module, self.file)
        function: Callable[[], Any] = pickle.loads(self.pickled)
        return function


def _import(name: str, file: str) -> None:
    with suppress(ImportError):  # if the module itself is to blame, it says so again below
        if getattr(import_module(name), "__file__", None) == file:
            return
    spec = spec_from_file_location(name, file)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)


class Job(NamedTuple):
    """What every rank of a crew does."""

    what: Function | tuple[str, ...]
    """A function, or a script and its arguments."""
    path: tuple[str, ...]
    """Where Python looks for modules: pytest changes that."""
    faults: tuple[Fault, ...] = ()
    prepare: Callable[[Path], None] | None = None
    """Is called first in each process, with the folder of the job."""
    ends_quickly: bool = False
    """Whether a process ends without taking torch apart, which takes longer than a small job."""


def main(folder: str) -> None:
    """Do the job that lies in the folder. What the function returns is written there, too.

    The process then ends as any Python does: it waits for its threads, and runs its exit hooks.
    """
    faulthandler.register(signal.SIGUSR1)  # for a test that has waited long enough
    rank = int(os.environ["RANK"])
    job: Job = pickle.loads(Path(folder, "job").read_bytes())
    sys.path[:] = job.path
    for number, fault in enumerate(job.faults):
        if fault.rank in (None, rank):
            strike = partial(_strike, fault, rank, Path(folder, f"fault{number}"))
            if fault.point.startswith("place."):
                places.setdefault(fault.point, []).append(strike)
            else:
                fault_injection.planned.append((fault.point, strike))
    if job.prepare is not None:
        job.prepare(Path(folder))
    process = os.getpid()
    code: object = 0
    try:
        _run(job, Path(folder, f"result{rank}"))
    except SystemExit as error:  # also TrainingFinishedError, which is no failure
        code = error.code
    if job.ends_quickly and os.getpid() == process:
        _end_quickly(code)
    raise SystemExit(code)


def keep_groups(folder: Path) -> None:
    """Let no process group of plain torch be freed in this process.

    If a DDP drops the last reference, Gloo joins its threads with the GIL held, and may deadlock.
    """
    import torch.distributed  # only after coxless, which sets variables for it
    from torch.distributed import distributed_c10d

    kept, destroy = [], distributed_c10d.destroy_process_group

    @wraps(destroy)
    def keep_and_destroy(*given: object, **named: object) -> None:
        kept.append(distributed_c10d._world.pg_map.copy())
        destroy(*given, **named)

    for module in (torch.distributed, distributed_c10d):
        vars(module)["destroy_process_group"] = keep_and_destroy


def _run(job: Job, result_file: Path) -> None:
    try:
        result = _do(job.what)
        try:
            pickled = pickle.dumps(result)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise TypeError(f"what a rank returns has to be pickled for the test: {error}") from None
    except SystemExit:  # some are an Exception, too
        raise
    except Exception as error:  # noqa: BLE001  (what Python would do, without the lines of this file)
        trace = _of_user(error.__traceback__)
        # By these an exit hook tells a failure from a normal end.
        vars(sys).update(last_exc=error, last_type=type(error), last_value=error, last_traceback=trace)
        sys.excepthook(type(error), error.with_traceback(trace), trace)
        sys.exit(1)
    unfinished = result_file.with_suffix(".part")
    unfinished.write_bytes(pickled)
    unfinished.rename(result_file)


def _end_quickly(code: object) -> NoReturn:
    """Do of Python's own end what a script can notice, in the same order. `code` is that of a SystemExit."""
    if code is not None and not isinstance(code, int):
        print(code, file=sys.stderr)
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.settrace(None)
    # Files that were never closed. The objects of the fork server are frozen, and so not among these.
    files = instances(io.IOBase)
    for file in (*files, sys.stdout, sys.stderr):
        with suppress(Exception):
            file.flush()
    del files, sys.modules["__main__"]
    gc.collect()
    os._exit((code or 0) & 0xFF)


def _do(what: Function | tuple[str, ...]) -> Any:
    if isinstance(what, Function):
        return what.load()()
    sys.argv = list(what)
    sys.path.insert(0, str(Path(what[0]).resolve().parent))
    # Not runpy, which drops the script's variables before the exit hooks run.
    script = sys.modules["__main__"] = ModuleType("__main__")
    script.__file__ = file = os.path.abspath(what[0])
    vars(script)["__loader__"] = SourceFileLoader("__main__", file)
    exec(compile(Path(file).read_bytes(), file, "exec", dont_inherit=True), vars(script))
    return None


def _of_user(trace: TracebackType | None) -> TracebackType | None:
    """The part of a traceback that begins in the user's code."""
    while trace is not None and trace.tb_next is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    return trace


def _strike(fault: Fault, rank: int, struck: Path) -> None:
    """Let the fault happen, unless it has already."""
    try:
        struck.symlink_to(str(rank))  # made whole or not at all; the test reads it
    except FileExistsError:
        return
    if fault.kind == "kill_at":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault.kind == "cut_at":
        cut_connections(os.environ["COXLESS_STORE"])
    else:
        while not struck.with_suffix(".done").exists():  # the test does it
            time.sleep(0.002)


def cut_connections(address: str) -> int:
    """Shut down every connection of this process to a TCPStore. Returns how many there were."""
    store = parse(address)
    assert isinstance(store, TcpAddress)
    cut = 0
    for name in os.listdir("/dev/fd"):
        with suppress(OSError):  # no socket, not connected, or the descriptor of this listing
            connection = socket.socket(fileno=int(name))
            try:
                if connection.family != socket.AF_UNIX and connection.getpeername()[1] == store.port:
                    connection.shutdown(socket.SHUT_RDWR)
                    cut += 1
            finally:
                connection.detach()  # it belongs to torch
    return cut
