"""What the ranks of these tests share. They run under the `torchrun` fixture, and make their entries themselves."""

import gc
import itertools
import os
from datetime import timedelta
from functools import cache

import torch.distributed as dist

from coxless.errors import CollectiveError
from coxless.savepoints.decorator.guard.groups import Groups

_numbers = itertools.count()


def rank():
    return int(os.environ["RANK"])


def size():
    return int(os.environ["WORLD_SIZE"])


@cache
def store():
    return dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=timedelta(seconds=100))


def meet():
    """A barrier that needs no process group."""
    key = f"met/{next(_numbers)}"
    if store().add(key, 1) == size():
        store().set(f"{key}/all", "1")
    store().wait([f"{key}/all"])


def entry(**options):
    return Groups(store(), f"entry{next(_numbers)}", rank(), size(), **{"watch": lambda: None} | options)


def failing(number, names):
    """An `on_collective` that notes the names, and fails the operation with this number, from 0."""

    def before(name):
        names.append(name)
        if len(names) - 1 == number:
            raise CollectiveError("injected")

    return before


def raised(function, *arguments, **named):
    """The class and the message of what the call raises."""
    try:
        function(*arguments, **named)
    except BaseException as error:  # noqa: BLE001
        return type(error).__name__, str(error)
    return None


def resources():
    return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))


def without_collector(function):
    """Calls it, so that only counts of references free anything."""
    gc.disable()
    try:
        return function()
    finally:
        gc.enable()


def meeting_keys():
    return [key for key in store().list_keys() if key.startswith("process_group:")]
