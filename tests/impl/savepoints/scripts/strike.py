"""What the scripts share: faults that strike once, and a digest of each rank's result.

FAULTS is a list such as `kill:1:7,raise:*:end`: the kind, the rank, and the place that the script names.
"""

import hashlib
import itertools
import multiprocessing
import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import torch

RANK = int(os.environ.get("RANK", 0))
_kept = []


def track(*things, **named):
    """`coxless.track`, or with UNMODIFIED nothing at all."""
    if os.environ.get("UNMODIFIED"):
        return SimpleNamespace(range=range, count=itertools.count, iterate=iter, **named)
    import coxless

    return coxless.track(*things, **named)


def strike(place):
    for number, fault in enumerate(filter(None, os.environ.get("FAULTS", "").split(","))):
        kind, rank, at = fault.split(":")
        marker = Path(os.environ["FOLDER"], f"struck-{number}-{RANK}")
        if rank in ("*", str(RANK)) and at == str(place) and (kind == "bug" or not marker.exists()):
            marker.touch()
            _KINDS[kind]()


def _raise():
    raise ValueError("the batch is damaged")


def _kill_worker():
    multiprocessing.active_children()[0].kill()
    time.sleep(10)  # torch raises its error in here


def _await(event):
    while not Path(os.environ["FOLDER"], event).exists():
        time.sleep(0.01)


_KINDS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "lose": lambda: (os.kill(os.getppid(), signal.SIGKILL), time.sleep(1000)),
    "term": lambda: (os.kill(os.getpid(), signal.SIGTERM), time.sleep(0.2)),
    "freeze": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "hang": lambda: time.sleep(1000),
    "linger": lambda: time.sleep(2),
    "raise": _raise,
    "bug": _raise,
    "exit": lambda: os._exit(3),
    "worker": _kill_worker,
    "stop": lambda: (print("stop the job"), _await("run_stopping")),
    "wait": lambda: _await("standby_ready"),
}


def kill_in(module, name, place):
    """Have a function of the library be a place: its first call is `place` with a 0 behind it, and so on."""
    if place in os.environ.get("FAULTS", ""):
        original, calls = getattr(module, name), itertools.count()

        def striking(*arguments, **named):
            strike(f"{place}{next(calls)}")
            return original(*arguments, **named)

        setattr(module, name, striking)


def finish(*modules, **values):
    # A DDP that is the last owner of its group joins Gloo's threads while it holds the GIL, which one may still need.
    _kept.append(torch.distributed.group.WORLD)
    tensors = [each for module in modules for each in (*module.parameters(), *module.buffers())]
    local = [getattr(each, "_local_tensor", each).detach().contiguous() for each in tensors]
    digest = hashlib.sha256(b"".join(each.numpy().tobytes() for each in local)).hexdigest()[:16]
    print("result", digest, values, torch.rand(()).item())
