"""The launcher for torchft: a lighthouse, and replicas that are restarted the moment that they end."""

import argparse
import os
import subprocess
import sys
from pathlib import Path

from bench.goodput.job import Job

LIGHTHOUSE = "127.0.0.1:29510"  # in the benchmark's own network namespace
TUNED = ["--heartbeat_timeout_ms", "200", "--quorum_tick_ms", "10"]
"""A dead replica is given up within the next forward pass, beside which the quorum runs."""


def main(job: Job, settings: str, *, standby: bool) -> None:
    ranks = job.work().ranks
    options = ["--bind", LIGHTHOUSE, "--min_replicas", str(ranks - 1), *(TUNED if settings == "tuned" else [])]
    lighthouse = subprocess.Popen([Path(sys.executable).with_name("torchft_lighthouse"), *options])
    command = [sys.executable, "-m", "bench.goodput.ranks.with_torchft", str(job.folder), settings]
    environment = {**os.environ, "TORCHFT_LIGHTHOUSE": f"http://{LIGHTHOUSE}"}
    running: dict[int, tuple[int, subprocess.Popen[bytes]]] = {}

    def spawn() -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, bufsize=0)

    def assign(process: subprocess.Popen[bytes], rank: int) -> None:
        assert process.stdin is not None
        process.stdin.write(b"%d\n" % rank)
        running[process.pid] = rank, process

    for rank in range(ranks):
        assign(spawn(), rank)
    waiting = spawn() if standby else None
    while running:
        pid, status = os.wait()
        if pid not in running:
            sys.exit("the lighthouse or the standby has ended")
        rank, _ = running.pop(pid)
        if status:
            assign(waiting or spawn(), rank)
            waiting = spawn() if standby else None
    for process in filter(None, (waiting, lighthouse)):
        process.kill()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)  # torchft's environment need not have click
    parser.add_argument("folder", type=Path)
    parser.add_argument("settings", choices=["default", "tuned"])
    parser.add_argument("--standby", action="store_true")
    arguments = parser.parse_args()
    main(Job(arguments.folder), arguments.settings, standby=arguments.standby)
