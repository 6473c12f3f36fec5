"""Two ranks make one NCCL group after another, and each group meets another fault. Rank 0 is the one that suffers."""

import os
import socket
import threading
import time
from contextlib import suppress
from datetime import timedelta

import torch
import torch.distributed as dist
from harness import on_stand_in, report, stand_in
from workload import set_up

from coxless._internal import tcp
from coxless.errors import CollectiveError
from coxless.training.group import nccl
from coxless.training.group.epoch_group import open_group, prefix_of_meeting
from coxless.training.group.pending_work import Background
from coxless.training.group.sealed_store import NamedPrefix

RANK, PORT = int(os.environ["RANK"]), int(os.environ["MASTER_PORT"])


def meet(name, **options):
    defaults = {"watch": lambda: None, "device": gpu, "timeout": timedelta(seconds=60)}
    return open_group(store, name, RANK, 2, background=Background(), backend="nccl", **defaults | options)


def barrier(name):
    store.set(f"{name}/{RANK}", "")
    store.wait([f"{name}/{1 - RANK}"])


def cut_links():
    """Shut down this process's connections, except those to the store."""
    if on_stand_in():
        return stand_in().stand_in_cut_links()
    for each in tcp.sockets_of_this_process():
        with suppress(OSError):  # it listens
            if PORT not in (each.getsockname()[1], each.getpeername()[1]):
                each.shutdown(socket.SHUT_RDWR)


def failure_of(action):
    began = time.monotonic()
    try:
        action()
    except CollectiveError as error:
        return {"error": str(error), "seconds": time.monotonic() - began}
    return {"error": None}


def suffer(name, action, **options):
    """Rank 1 stays alive, and does not join what rank 0 does with the group."""
    group = meet(name, **options)
    barrier(f"{name} met")
    if RANK == 0:
        seen[name] = failure_of(lambda: action(group))
    barrier(f"{name} over")
    group.close()


def wait_on_a_cut_link(group):
    group.start_all_reduce(ones)
    threading.Timer(0.3, cut_links).start()
    group.finish()


def synchronize_on_a_cut_link(group):
    group.start_all_reduce(ones)
    assert group.order_stream()
    threading.Timer(0.3, cut_links).start()
    torch.cuda.current_stream().synchronize()
    group.finish()


def look_slowly(group):
    """The sentinel aborts while this thread looks at the crew, and this thread then finds its work ended."""
    slow.set()
    group.all_reduce(ones)


def sums():
    group = meet("sums")
    tensor, pinned = torch.full((1000,), RANK + 1.0, device=gpu), torch.zeros(1000).pin_memory()
    if RANK == 1:
        store.wait(["queued"])  # so rank 0 would hang if it waited for the sum
    group.start_all_reduce(tensor)
    is_ordered = group.order_stream()
    pinned.copy_(tensor, non_blocking=True)
    store.set("queued", "")
    torch.cuda.current_stream().synchronize()
    seen["ordered"] = is_ordered, pinned.unique().tolist()
    group.finish()
    barrier("sums over")
    group.close()

    group, tensor = meet("cpu", device=torch.device("cpu")), torch.full((3,), RANK + 1.0)
    group.start_all_reduce(tensor)
    is_ordered = group.order_stream()
    group.finish()
    seen["cpu"] = is_ordered, tensor.tolist()
    barrier("cpu over")
    group.close()


def lose_a_peer_while_connecting():
    if RANK == 1:
        nccl._await_all(NamedPrefix(prefix_of_meeting("lost"), store), 1, 2)
        time.sleep(0.5)
        store.set("gone", "")
    else:
        seen["lost"] = failure_of(lambda: meet("lost", watch=lambda: "rank 1 has died" * store.check(["gone"]) or None))
    began = time.monotonic()
    group, tensor = meet("next"), torch.ones(3, device=gpu)
    group.all_reduce(tensor)
    threads = [each.name for each in threading.enumerate() if each.name == "coxless-group-lost"]
    seen["next"] = {"seconds": time.monotonic() - began, "threads": threads, "sum": tensor.tolist()}
    barrier("next over")
    group.close()


set_up()
gpu, seen, slow = torch.device("cuda", torch.cuda.current_device()), {}, threading.Event()
store, ones = dist.TCPStore("127.0.0.1", PORT, 2, RANK == 0), torch.ones(1 << 16, device=gpu)
sums()
suffer(
    "slow look",
    look_slowly,
    watch=lambda: time.sleep(1.4 * slow.is_set()),
    lookout=lambda: "rank 1 has died" if slow.is_set() else None,
)
suffer("cut in a wait", wait_on_a_cut_link)
suffer("cut in synchronize", synchronize_on_a_cut_link)
lose_a_peer_while_connecting()
report(**seen, environment={name: value for name, value in os.environ.items() if name.startswith("TORCH_NCCL")})
barrier("end")
time.sleep(0.2 * (RANK == 0))  # it serves the store
