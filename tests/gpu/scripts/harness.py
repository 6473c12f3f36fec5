"""What connects a script to its test: faults that strike once, and the result.

FAULTS is a list such as `kill:1:7,stop:0:12`: the kind, the rank and the step.
"""

import ctypes
import json
import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import torch

_counters = {}


def stand_in():
    """The functions of stand_in/control.cpp."""
    return ctypes.CDLL("libcuda.so.1")


def on_stand_in():
    return "STAND_IN_MACHINE" in os.environ


def track(*things, **named):
    """`coxless.track`, or nothing in a reference run."""
    if os.environ.get("UNMODIFIED"):
        return SimpleNamespace(range=range, **named)
    import coxless

    return coxless.track(*things, **named)


def report(**results):
    """Hand values and CPU tensors to the test."""
    torch.save((results, _counters), f"result-{os.environ['RANK']}.pt")


def note(what, **details):
    """Tell the test and the other ranks something, at once, so that it outlasts a kill."""
    line = {"what": what, "rank": int(os.environ["RANK"]), "pid": os.getpid(), "time": time.time(), **details}
    with open("notes.jsonl", "a") as file:
        file.write(f"{json.dumps(line)}\n")


def noted(what, **details):
    """The notes of all processes that have these details."""
    lines = map(json.loads, Path("notes.jsonl").read_text().split("\n")[:-1])
    return [each for each in lines if ({"what": what} | details).items() <= each.items()]


def _read_counters():
    statistics = [torch.cuda.memory_stats(index) for index in range(torch.cuda.device_count())]
    counters = {"allocations": sum(each.get("allocation.all.allocated", 0) for each in statistics)}
    if on_stand_in():
        counters["synchronizations"] = stand_in().stand_in_synchronizations()
    return counters


def strike(step):
    """Mark the beginning of a step: read the counters, and inject the step's faults."""
    _counters[step] = _read_counters()
    for fault in filter(None, os.environ.get("FAULTS", "").split(",")):
        kind, rank, at = fault.split(":")
        marker = Path(f"struck-{fault}")
        if (rank, at) == (os.environ["RANK"], str(step)) and not marker.exists():
            marker.touch()
            _FAULTS[kind]()


def _await(*events):
    while not any(f'"{event}"' in Path("events.jsonl").read_text() for event in events):
        time.sleep(0.1)


def _stop():
    os.kill(int(Path("launcher.pid").read_text()), signal.SIGTERM)
    _await("run_stopping")


_FAULTS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hang": lambda: time.sleep(3600),
    "stop": _stop,
    "await-standby": lambda: _await("standby_ready", "standby_lost"),
    "out-of-memory": lambda: torch.empty(2 * torch.cuda.mem_get_info()[1], dtype=torch.uint8, device="cuda"),
    "ecc": lambda: stand_in().stand_in_ecc_error(),
    "lose-device": lambda: stand_in().stand_in_lose_device(),
    "endless-collective": lambda: stand_in().stand_in_hang_next_collective(),
}
