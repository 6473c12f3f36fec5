"""A `Popen` on the test kit's fork server, so that Python processes need no time for their imports.

The fork is a child of the process that wants it, as any other that this process starts, and takes every signal as
they do.

tests/impl/stores/test_server.py, tests/impl/launcher and tests/project/docs start processes as users do.
"""

import atexit
import ctypes
import functools
import gc
import json
import os
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from coxless.launcher.rank_process import with_parent_death_signal
from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.launcher.standby import ROLE
from coxless.launcher.standby.seeding import take_seed
from coxless.savepoints.messages import ADDRESS
from coxless_traces.testkit.fork_server import ForkServer, Wanted, serve

_PR_SET_CHILD_SUBREAPER = 36
"""Asks the kernel to make this process the parent of those below it whose own parent has ended."""
_PATH = tuple(sys.path)
"""Where the server finds its modules."""
_IMPORTS = ("coxless.stores.server", "coxless.training")
_FOR_EXAMPLES = (
    *("sklearn.datasets", "torch._dynamo"),  # the first optimizer would import the latter, on each rank
    *("coxless.savepoints.inferred_state.plugin", "coxless.launcher.supervisor", "coxless.savepoints.rank.engine"),
    "coxless.savepoints.launcher.extension",
)
_server = ForkServer()
_examples_server = _server.preloading(_FOR_EXAMPLES)
"""Apart, since those imports make the exit of each later fork cost seconds of CPU."""
_server._path = _examples_server._path = _PATH
_asking = threading.Lock()


class Forked(subprocess.Popen[Any]):
    """A `Popen` whose command begins at once if it is Python's.

    A command that only a new Python can run as it should gets one.
    """

    preloaded: tuple[str, ...] = ()
    """Further imports, for a subclass. The Python processes that its command starts are forks too."""

    def _execute_child(self, args: Any, *rest: Any) -> None:
        names = ["executable", "preexec_fn", "close_fds", "pass_fds", "cwd", "env", "startupinfo", "creationflags"]
        names += ["shell", "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite", "restore_signals"]
        names += ["gid", "gids", "uid", "umask", "start_new_session", "process_group"]
        given = dict(zip(names, rest, strict=True))
        wanted = _wanted(args, given, self.preloaded)
        if wanted is None:
            super()._execute_child(args, *rest)  # type: ignore[misc]
            return
        streams = [given["p2cread"], given["c2pwrite"], given["errwrite"]]
        server = _examples_server if subprocess.Popen is Forked else _server
        server = _server_with(self.preloaded) if self.preloaded else server
        with _asking:
            _adopt(True)
            try:
                self.pid = server._ask(wanted, [usual if own == -1 else own for usual, own in enumerate(streams)])
            finally:
                _adopt(False)
        self._child_created = True
        ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(given[name] for name in ends))  # type: ignore[attr-defined]


@functools.cache
def _server_with(modules: tuple[str, ...]) -> ForkServer:
    server = _server.preloading(_FOR_EXAMPLES + modules)
    server._path = _PATH
    return server


def _wanted(args: Any, given: Mapping[str, Any], preloaded: tuple[str, ...] = ()) -> Wanted | None:
    """What a fork is to do; None: only a new Python can do it."""
    if not sys.platform.startswith("linux"):  # only there can the fork get another parent
        return None
    if not isinstance(args, Sequence) or isinstance(args, str) or given["shell"]:
        return None
    if given["pass_fds"] or given["preexec_fn"]:
        return None
    command = [os.fspath(each) for each in args]
    wrapper = with_parent_death_signal([sys.executable])[:-1]
    dies = command[: len(wrapper)] == wrapper
    if dies:
        command = command[len(wrapper) :]
    environment = _without_seeding_hook(dict(os.environ if given["env"] is None else given["env"]))
    if command[0] != sys.executable or not _finds_the_same(environment):
        return None
    arguments = command[1:]
    if arguments[0] == "-u":
        arguments, environment = arguments[1:], {**environment, "PYTHONUNBUFFERED": "1"}
    if arguments[0] not in ("-m", "-c") and (arguments[0].startswith("-") or not arguments[0].endswith(".py")):
        return None
    folder = os.path.abspath(given["cwd"] or os.getcwd())
    parent, others = os.getpid() if dies else None, subprocess.Popen is Forked or bool(preloaded)
    imports = _IMPORTS + _FOR_EXAMPLES * others + preloaded
    return Wanted(_run, (arguments, others), environment, folder, imports, given["start_new_session"], True, parent)


def _without_seeding_hook(environment: dict[str, str]) -> dict[str, str]:
    """A fork takes its seed without a `sitecustomize`. It keeps the hash seed of the process that forks.

    It notes no imports, so the default standby never starts for it. tests/impl/launcher/standby has that one.
    """
    role = json.loads(environment.get(ROLE, "{}"))
    if role.keys() == {"hook", "search"} or role.get("automatic"):
        del environment[ROLE], environment["PYTHONPATH"]
        environment |= {} if role["search"] is None else {"PYTHONPATH": role["search"]}
    if ADDRESS in environment and ROLE not in environment and "PYTHONHASHSEED" not in os.environ:
        environment.pop("PYTHONHASHSEED", None)
    return environment


def _finds_the_same(environment: Mapping[str, str]) -> bool:
    """Whether a Python with these variables imports the same modules as this one, and treats them alike."""
    if not set(filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))) <= set(_PATH):
        return False
    changed = dict(environment.items() ^ os.environ.items())
    return not any(name.startswith("PYTHON") for name in changed.keys() - {"PYTHONPATH", "PYTHONUNBUFFERED"})


def _adopt(whether: bool) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(whether))


def _run(command: Sequence[str], others: bool) -> None:
    """Do in a fork what Python does with these arguments. others: the Python processes that it starts are forks."""
    import torch

    if others:
        subprocess.Popen = Forked  # type: ignore[misc]
        serve_this_process()
    tempfile.tempdir = None
    for stream in (sys.stdout, sys.stderr):
        at_once = "PYTHONUNBUFFERED" in os.environ  # the server itself may have been started with a buffer
        options = {"write_through": at_once, "line_buffering": at_once or stream.line_buffering}
        stream.reconfigure(**options)  # type: ignore[union-attr]
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "").strip() or os.cpu_count() or 1))
    take_seed()
    if "triton" in sys.modules:  # it comes with CUDA builds, and would print the frozen objects as leaks
        atexit.register(gc.unfreeze)
    how, *arguments = command
    sys.argv = ["-c"]  # the script is run from the disk
    source_snapshot().begin_rank()
    if how == "-m":
        sys.path.insert(0, os.getcwd())
        sys.argv = arguments
        runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
    elif how == "-c":
        sys.argv = [how, *arguments[1:]]
        exec(compile(arguments[0], "<string>", "exec"), {"__name__": "__main__"})
    else:
        sys.path.insert(0, os.path.dirname(os.path.abspath(how)))
        sys.argv = [how, *arguments]
        runpy.run_path(how, run_name="__main__")


def serve_this_process() -> None:
    """Fork the server from this process, which saves its imports. Only as long as this one has no threads."""
    _examples_server._socket, other = socket.socketpair()
    if os.fork():
        other.close()
        return
    _examples_server.close()
    os.setsid()  # signals to the group of this process are not for it
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in range(3):
        os.dup2(nothing, number)
    os.close(nothing)
    serve(other.detach())
    sys.exit()  # a new process has done its work
