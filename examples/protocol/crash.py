"""Rank 1 crashes in iteration 42, and ranks 0 and 2 go on: python examples/protocol/crash.py."""

import os
import signal
import time
from multiprocessing import Process

import coxless
from coxless.stores.server import start_server


def train(store: str, rank: int) -> None:
    with coxless.join(store, rank=rank, world_size=3, watch_peers=True) as crew:
        for iteration in crew.iterations(until=43):
            time.sleep(0.02)  # a step
            if iteration.number >= 42:
                ranks = [member.rank for member in iteration.participants]
                print(f"rank {rank}: iteration {iteration.number} with ranks {ranks}", flush=True)
            if (rank, iteration.number) == (1, 42):
                os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    with start_server() as server:  # a TCPStore on 127.0.0.1
        processes = [Process(target=train, args=(server.address, rank)) for rank in range(3)]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
    print("exit codes:", [process.exitcode for process in processes])
