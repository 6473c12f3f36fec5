"""The standby process. It answers the supervisor on a socket, one JSON object in each message."""

import atexit
import ctypes
import gc
import json
import os
import random
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from coxless._internal.garbage import no_garbage_collection
from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.launcher.standby import LONGEST_MESSAGE
from coxless.launcher.standby.hook import with_seeding
from coxless.launcher.standby.imports import Import, changed, set_environment, write_note
from coxless.launcher.standby.preamble import Preamble
from coxless.launcher.standby.preload import Preloader
from coxless.launcher.standby.resources import held_resources
from coxless.launcher.standby.seeding import take_seed

_PR_SET_PDEATHSIG = 1
_NAME = Path("/proc/self/comm")


def serve_once_initialized(role: Mapping[str, Any]) -> None:
    """Call `serve` after the interpreter's start-up, and before the script is read.

    In `sitecustomize`, `Py_IsInitialized` is still false, and some extensions, such as wandb's, refuse to load.
    """
    profiler = sys.getprofile()

    def at_any_call(*_: object) -> None:
        if ctypes.pythonapi.Py_IsInitialized():
            sys.setprofile(profiler)
            serve(**role)

    def importer_of_script(path: str) -> Any:
        if ctypes.pythonapi.Py_IsInitialized():
            sys.path_hooks = [each for each in sys.path_hooks if each is not importer_of_script]
            serve(**role)
            # The fork may have added a `SavedScript` to the cache, into which Python has looked already.
            if importer := sys.path_importer_cache.get(path):
                return importer
        raise ImportError

    if sys.argv[0] in ("-m", "-c"):
        sys.setprofile(at_any_call)
    else:
        sys.path_hooks.insert(0, importer_of_script)


def serve(channel: int, exclude: Sequence[str], varying: Sequence[str], notes_file: str) -> None:
    """Import and fork as the supervisor asks. Returns only in a fork, which is a rank then.

    Args:
        channel: the descriptor of the socket.
        exclude: modules not to import.
        varying: the variables that the supervisor does not give to each process alike. This one lacks them.
        notes_file: that of the ranks' notes on their imports.
    """
    try:
        supervisor, name, at_start = os.getppid(), _NAME.read_bytes().rstrip(b"\n"), dict(os.environ)
        _NAME.write_bytes(b"coxless-standby")
        preloader = Preloader(exclude, varying)
        with socket.socket(fileno=channel) as connection:
            connection.set_inheritable(False)
            while True:
                message, descriptors, _, _ = socket.recv_fds(connection, LONGEST_MESSAGE, 4)
                if not message:
                    os._exit(0)
                request = json.loads(message)
                if not descriptors:
                    connection.send(json.dumps(_preload(preloader, [Import(*each) for each in request])).encode())
                elif _fork_orphan():
                    break
                for descriptor in descriptors:
                    os.close(descriptor)
        _NAME.write_bytes(name)
        _become_child(supervisor, *descriptors)
        set_environment(changed(at_start, request | preloader.exported))
        sys.path += preloader.added_paths
        _renew()
        take_seed()
        random.getrandbits(32 * preloader.draws)
        source_snapshot().begin_rank()
        as_it_began = changed(at_start, request), os.getcwd(), os.sched_getaffinity(0), _sockets()
        Preamble(preloader.preloaded, partial(_begin_cold, notes_file, *as_it_began))
    except BaseException:  # noqa: BLE001  (`site` would print the error and go on to the script)
        try:
            traceback.print_exc()
        finally:
            os._exit(1)


def _preload(preloader: Preloader, imports: Sequence[Import]) -> dict[str, Any]:
    for each in imports:
        with no_garbage_collection():  # it would take a sixth of the time, beside ranks that train
            if why := preloader.load(each):
                return {"unfit": each.name, "why": why}
    sys.stdout.flush()
    sys.stderr.flush()
    gc.freeze()  # or a fork would copy the pages of all these objects when it looks for garbage
    if any(each.__module__ == "nanobind" for each in type.__subclasses__(type)):
        # Triton is built with it. At the exit it prints the frozen objects as leaks, after the rank's own error.
        atexit.register(gc.unfreeze)
    return {"modules": len(sys.modules), "stamps": preloader.stamps}


def _fork_orphan() -> bool:
    """Fork twice, so that the supervisor adopts the new process. Returns whether this is that process."""
    if (between := os.fork()) != 0:
        os.waitpid(between, 0)
        return False
    between = os.getpid()
    if os.fork() != 0:
        os._exit(0)
    while os.getppid() == between:
        time.sleep(0.0005)
    return True


def _become_child(supervisor: int, handshake: int, *streams: int) -> None:
    """Become what the supervisor starts otherwise. End, unless it takes this process: it may have given up waiting."""
    os.setsid()
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != supervisor:
        os._exit(1)
    for standard, descriptor in enumerate(streams):
        os.dup2(descriptor, standard)
        os.close(descriptor)
    with socket.socket(fileno=handshake) as connection:
        connection.send(str(os.getpid()).encode())
        if not connection.recv(1):
            os._exit(1)


def _sockets() -> set[str]:
    return {what for _, what in held_resources() if what.startswith("socket:")}


def _begin_cold(
    notes_file: str, environment: Mapping[str, str], folder: str, cores: set[int], sockets: set[str], note: Import
) -> NoReturn:
    """Have the supervisor drop the standby, and become a new Python. That keeps the pid, and costs no restart."""
    try:
        write_note(notes_file, note)
        with suppress(Exception):  # the script may have replaced or closed them
            sys.stdout.flush()
            sys.stderr.flush()
        if _sockets() <= sockets:  # else it may have met its peers or its launcher, who have to see it end
            os.chdir(folder)
            os.sched_setaffinity(0, cores)
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # only the first thread has it
            os.execve(sys.executable, sys.orig_argv, with_seeding(environment, Path(notes_file).parent))
        os.write(2, f"coxless: this rank has to start without the standby, since {note.differs}\n".encode())
    finally:
        os._exit(1)


def _renew() -> None:
    """Replace what a new process would not share with another. `random` sees to that itself."""
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.seed()
    threading.main_thread()._set_native_id()  # type: ignore[attr-defined]
