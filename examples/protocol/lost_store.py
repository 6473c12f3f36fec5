"""The machine with the store dies in iteration 42, and the others go on: python examples/protocol/lost_store.py.

Three launchers on this machine stand for three machines.
"""

import os
import signal
import socket
import sys
from subprocess import DEVNULL, Popen

import coxless


def train() -> None:
    with coxless.join_from_env() as crew:
        for iteration in crew.iterations(until=43):
            if (crew.rank, iteration.number) == (0, 42):
                os.kill(os.getppid(), signal.SIGKILL)  # the launcher, whose store and rank end with it
                signal.pause()
            if iteration.number >= 42:
                ranks = [member.rank for member in iteration.participants]
                print(f"iteration {iteration.number} with ranks {ranks}", flush=True)


if "RANK" in os.environ:
    train()
else:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    run = f"-m coxless run --nnodes 3 --master-addr 127.0.0.1 --master-port {port} --heartbeat-timeout 3".split()
    launchers = [Popen([sys.executable, *run, f"--node-rank={node}", __file__], stdin=DEVNULL) for node in range(3)]
    print("exit codes:", [launcher.wait() for launcher in launchers])
