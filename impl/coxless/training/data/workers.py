"""Sets a DataLoader worker up so that it holds none of its rank's connections, and exits when the rank dies."""

import gc
import multiprocessing
import os
import signal
import socket
import stat
import threading
import time
from collections.abc import Callable

from torch.utils.data import get_worker_info

from coxless.training.data.small_tensors import send_small_tensors_as_bytes
from coxless.training.data.streams import NumberedStream

WATCH_EVERY = 0.2
"""Seconds between checks that the rank is alive."""


def begin_worker(then: Callable[[int], None] | None, forked: bool, number: int) -> None:
    """Sets a DataLoader worker up to ignore Ctrl-C and to exit when its rank dies. It is the `worker_init_fn`.

    Args:
        then: The user's own `worker_init_fn`, which is called last.
        forked: Whether the worker was forked. It then closes the IP sockets that it has inherited from its rank.
        number: The worker's id.
    """
    # Ctrl-C in a terminal or a notebook reaches all processes. A rank that goes on after it needs its workers.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_end_with_rank, args=(os.getppid(),), name="coxless-parent", daemon=True).start()
    if forked:
        # The rank's garbage may include a process group, whose destructor waits for threads that a fork lacks.
        gc.freeze()
        gc.enable()
        drop_connections()
    send_small_tensors_as_bytes()
    info = get_worker_info()
    assert info is not None
    # The DataLoader loads from `Loading`, but the user's functions look for the user's dataset. The class is frozen.
    dataset = info.dataset.dataset
    object.__setattr__(info, "dataset", dataset.stream if isinstance(dataset, NumberedStream) else dataset)
    if then is not None:
        then(number)


def _end_with_rank(parent: int) -> None:
    """Polls in a thread of a DataLoader worker, and exits the worker soon after its rank has died.

    `parent` is the worker's parent process id. The DataLoader's own check takes five seconds or more.
    """
    rank = multiprocessing.parent_process()
    while os.getppid() == parent and (rank is None or rank.is_alive()):
        time.sleep(WATCH_EVERY)
    os._exit(1)


def drop_connections() -> None:
    """Closes a forked process's copies of all IP sockets.

    A connection ends only when all processes have closed it. So a worker's copy would hide the death of its rank from
    the store and the other ranks. Each descriptor is replaced by a socket whose peer has closed, so that a library
    which used it reconnects.
    """
    mine, other = socket.socketpair()
    other.close()
    with mine:
        for number in filter(_is_ip_socket, map(int, os.listdir("/dev/fd"))):
            os.dup2(mine.fileno(), number, inheritable=False)


def _is_ip_socket(number: int) -> bool:
    try:
        if not stat.S_ISSOCK(os.fstat(number).st_mode):
            return False
    except OSError:  # the descriptor with which /dev/fd was listed is closed by now
        return False
    found = socket.socket(fileno=number)
    family = found.family
    found.detach()
    return family in (socket.AF_INET, socket.AF_INET6)
