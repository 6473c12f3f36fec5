"""What the scripts of these tests share: their options, their faults and their notes.

A fault is [place, rank, step], and strikes once. With a fourth item "all", it kills the launcher too.
"""

import atexit
import gc
import json
import os
import signal
import time
from pathlib import Path

OPTIONS = json.loads(os.environ.get("OPTIONS", "{}"))
RANK, RANKS = int(os.environ.get("RANK", "0")), OPTIONS.get("ranks", 3)
IS_PLAIN = OPTIONS.get("plain", False)
"""The unmodified Trainer, in one process."""
BATCH = 2 * (RANKS if IS_PLAIN else 1)
os.environ["NCCL_HOSTID"] = f"rank{RANK}"  # so that the ranks can share a GPU
atexit.unregister(gc.unfreeze)  # a fork would take seconds to collect the Trainers' modules


def note(what, **details):
    with Path("notes").open("a") as file:
        file.write(json.dumps({"what": what, "rank": RANK, "pid": os.getpid(), **details}) + "\n")


def strike(place, step):
    for number, (where, rank, at, *whom) in enumerate(OPTIONS.get("faults", [])):
        if (where, rank, at) == (place, RANK, step) and not (struck := Path(f"struck-{number}")).exists():
            struck.touch()
            if whom:
                os.kill(os.getppid(), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


def overflow(loss, step):
    """Make the gradients of the step that the options name infinite."""
    if step == OPTIONS.get("overflow") and loss.requires_grad:
        loss.register_hook(lambda gradient: gradient * float("inf"))


def await_return(step):
    """Let a rank that was killed some steps ago come to its loop, so that it returns before the training ends."""
    for number, (_, rank, at, *_) in enumerate(OPTIONS.get("faults", []) if OPTIONS.get("awaits") else []):
        if step == at + 2 and rank != RANK and Path(f"struck-{number}").exists():
            while not Path(f"back-{number}").exists():
                time.sleep(0.05)
            time.sleep(1)


def arrive():
    for number, (_, rank, *_) in enumerate(OPTIONS.get("faults", [])):
        if rank == RANK and Path(f"struck-{number}").exists():
            Path(f"back-{number}").touch()
