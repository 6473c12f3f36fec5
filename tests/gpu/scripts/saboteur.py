"""Strikes the faults of scenario.py, each at its place in a step.

FAULTS is a list such as `kill:1,assert:0`: the kind and the victim. One strikes after every CALM updates of all ranks.
The ranks wait for each other's notes, so the others always make an update without the victim, and it always returns.
"""

import os
import signal
import subprocess
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil
import torch
from harness import note, noted, on_stand_in
from workload import device

CALM = 3
"""The third step of a process group is the first that surely sends gradients during its backward pass."""
BLOCKING_CALLS = {
    "synchronize": lambda: torch.cuda.synchronize(),
    "empty-cache": lambda: torch.cuda.empty_cache(),
    "pinned-allocation": lambda: torch.empty(1 << 27, dtype=torch.uint8, pin_memory=True),
    "new-kernel": lambda: torch.ones(99, device="cuda").cumprod(0).sort(),
}
"""Faults in which the victim is killed while the others make this call, with their all-reduce pending."""


def wait_until(condition):
    while not condition():
        if happened("rank_gave_up"):
            os._exit(1)  # the job has failed, and need not wait for its deadline
        time.sleep(0.05)


def happened(event):
    return f'"{event}"' in Path("events.jsonl").read_text()


def usage():
    """What this process holds. The driver's figure is missing where it knows the process by another id."""
    found = {"threads": psutil.Process().num_threads(), "descriptors": psutil.Process().num_fds()}
    if device() == "cuda":
        found |= {"allocated": torch.cuda.memory_allocated(), "reserved": torch.cuda.memory_reserved()}
    if device() == "cuda" and not on_stand_in():
        listed = subprocess.getoutput("nvidia-smi --query-compute-apps=pid,used_memory --format=csv,noheader,nounits")
        own = [line.split(", ")[1] for line in listed.splitlines() if line.startswith(f"{os.getpid()}, ")]
        if len(own) == 1 and own[0].isdigit():
            found["by the driver"] = int(own[0])
    return found


def thread_names():
    """For the log, to tell which threads are left behind."""
    names = Counter()
    for each in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # it has just ended
            names[each.read_text().strip()] += 1
    return names


def descriptor_kinds():
    """For the log, to tell which descriptors are left behind."""
    sockets, kinds = {each.fd: each for each in psutil.Process().net_connections("all")}, Counter()
    for each in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found = sockets.get(int(each.name))
            is_store = found and found.raddr and str(found.raddr[1]) == os.environ.get("MASTER_PORT")
            kind = str(each.readlink()).partition(":[")[0]
            kinds[f"{'store' if is_store else found.family.name} {found.status}" if found else kind] += 1
    return kinds


class Saboteur:
    def __init__(self):
        self.rank, self.world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self.faults = [each.split(":") for each in os.environ["FAULTS"].split(",")]
        self.updates = CALM * (len(self.faults) + 1)
        """After this many updates of all ranks, the job has recovered from the last fault."""
        self._number, self._kind, self._is_victim = -1, None, False
        self._size, self._buckets, self._after_backward = 0, 0, False

    def arrive(self):
        """Before the loop. A restarted rank lets the others make an update without it."""
        struck = noted("struck")
        if struck and struck[-1]["kind"] != "kill-all":
            wait_until(self._others_went_on)
        note("arrived", after=len(struck))

    def _others_went_on(self):
        return any(each["size"] < self.world for each in noted("applied", after=len(noted("struck"))))

    def begin(self, step, whole, pairs):
        """At the top of the loop body. whole: how many updates all ranks have made together."""
        self._size, self._buckets, self._after_backward, self._kind = step.size, 0, False, None
        if step.size < self.world:
            if self._others_went_on():
                self._await_victim()
            return
        if "USAGE" in os.environ and whole % CALM == CALM - 1:
            note("usage", held=usage(), threads=thread_names(), descriptors=descriptor_kinds())
        self._number = whole // CALM - 1
        if whole and whole % CALM == 0 and not noted("struck", number=self._number):
            self._kind, victim = self.faults[self._number]
            self._is_victim = int(victim) == self.rank
            note("ready", number=self._number)
            wait_until(lambda: self._have_noted("ready", self.world))
            self._before_forward(pairs)

    def _await_victim(self):
        struck = noted("struck")
        if struck[-1]["kind"] == "freeze":  # it wakes up in a step and a process group that the others have left
            os.kill(struck[-1]["pid"], signal.SIGCONT)
        else:
            wait_until(lambda: noted("arrived", after=len(struck)))
        time.sleep(0.3)  # it is about to ask for the next iteration

    def _before_forward(self, pairs):
        if self._kind == "empty-cache":
            torch.empty(1 << 26, dtype=torch.uint8, device=device())  # so that there is something to free
        if self._kind == "kill-all":
            wait_until(lambda: happened("checkpoint_saved"))
            self._strike(signal.SIGKILL)
        if not self._is_victim:
            return
        if self._kind == "kill":
            self._strike(signal.SIGKILL)
        elif self._kind == "freeze":
            self._strike(signal.SIGSTOP)
        elif self._kind == "assert":
            self._strike()
            pairs[0, 0] = 10**6
        elif self._kind in BLOCKING_CALLS:
            deadline = time.monotonic() + 15  # their backward pass may be what blocks, and the test then says so
            wait_until(lambda: self._have_noted("calling", self.world - 1) or time.monotonic() > deadline)
            time.sleep(1)
            self._strike(signal.SIGKILL)

    def watch(self, weight):
        """Strike when the backward pass has come to this weight."""
        weight.register_hook(self._in_backward)

    def _in_backward(self, gradient):
        if self._kind == "kill-in-backward" and self._is_victim:
            self._strike(signal.SIGKILL)
        if self._kind == "nan" and self._is_victim:
            self._strike()
            return gradient * torch.nan
        return None

    def after_backward(self):
        self._after_backward = True
        if self._kind in BLOCKING_CALLS:
            note("calling", number=self._number, buckets=self._buckets)
            if device() == "cuda":
                BLOCKING_CALLS[self._kind]()
            note("called", number=self._number)

    def observe(self, event, _, details):
        if event == "applied":
            note("applied", position=details["position"], size=self._size, after=len(noted("struck")))
        elif event == "bucket":
            if self._kind == "kill-in-all-reduce" and self._after_backward:
                note("reducing", number=self._number)
                if self._is_victim:
                    wait_until(lambda: self._have_noted("reducing", self.world))
                    time.sleep(0.3)  # the others launch their last bucket
                    self._strike(signal.SIGKILL)
            self._buckets += 1

    def _have_noted(self, what, ranks):
        return len({each["rank"] for each in noted(what, number=self._number)}) >= ranks

    def _strike(self, number=None):
        note("struck", number=self._number, kind=self._kind, buckets=self._buckets)
        if number:
            os.kill(os.getpid(), number)
