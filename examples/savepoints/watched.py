"""Runs an unmodified script, kills rank 1 once, and prints a digest of each rank's part of `model` at the end.

    coxless run --ranks 2 examples/savepoints/watched.py SCRIPT STEP

Rank 1 dies after update STEP; 0 means never. It kills itself, since a short script may have ended before a signal from
outside arrives.
"""

import hashlib
import itertools
import os
import runpy
import signal
import sys

import coxless

from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook


def main(script: str, step: int) -> None:
    updates = itertools.count(1)

    def kill_once(*_: object) -> None:
        if next(updates) == step and os.environ["RANK"] == "1" and not coxless.job_info().restarted:
            os.kill(os.getpid(), signal.SIGKILL)

    register_optimizer_step_post_hook(kill_once)
    whole = list(runpy.run_path(script, run_name="__main__")["model"].parameters())
    own = [each.to_local() if isinstance(each, DTensor) else each for each in whole]
    digest = hashlib.sha256(b"".join(each.detach().cpu().numpy().tobytes() for each in own)).hexdigest()
    held, total = (sum(each.numel() for each in tensors) for tensors in (own, whole))
    print(f"holds {held} of {total} weights, with the digest {digest[:16]}")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
