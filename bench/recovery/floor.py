"""The floor: the time that Gloo alone needs to move the state from one process into the tensors of another."""

import json
import os
import subprocess
import sys
import tempfile
import time

import torch
import torch.distributed as dist

from bench.recovery.cases import MIB

PARTS = 16
REPEATS = 7


def measure(mib: int) -> list[float]:
    """The seconds of each repetition."""
    with tempfile.TemporaryDirectory(prefix="coxless-floor-") as folder:
        command = [sys.executable, "-m", __name__, f"file://{folder}/store", str(mib)]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with (
            subprocess.Popen([*command, "0"], env=environment, stdout=subprocess.PIPE) as source,
            subprocess.Popen([*command, "1"], env=environment, stdout=subprocess.DEVNULL),
        ):
            return list(json.loads(source.communicate()[0]))


def _rank(store: str, mib: int, rank: int) -> list[float]:
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    parts = [torch.ones(mib * MIB // 4 // PARTS) for _ in range(PARTS)]
    seconds = []
    for _ in range(REPEATS):
        dist.barrier()
        began = time.monotonic()
        for part in parts:
            dist.broadcast(part, 0)
        dist.barrier()
        seconds.append(time.monotonic() - began)
    dist.destroy_process_group()
    return seconds


if __name__ == "__main__":
    print(json.dumps(_rank(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
