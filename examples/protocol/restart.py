"""Rank 1 crashes in iteration 42, restarts, and takes part in 43: python examples/protocol/restart.py."""

import os
import signal
from multiprocessing import Process

import coxless
from coxless.stores.server import start_server


def train(store: str, rank: int) -> None:
    with coxless.join(store, rank=rank, world_size=3) as crew:  # without watch_peers, the others wait for a heartbeat
        for iteration in crew.iterations(until=43):
            if iteration.number >= 42:
                ranks = [member.rank for member in iteration.participants]
                state = "has the state" if iteration.holds else "needs the state"
                print(f"rank {rank}: iteration {iteration.number} with ranks {ranks}, {state}", flush=True)
            if (rank, iteration.number) == (1, 42):
                os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    with start_server() as server:  # a TCPStore on 127.0.0.1
        processes = [Process(target=train, args=(server.address, rank)) for rank in range(3)]
        for process in processes:
            process.start()
        processes[1].join()
        print("rank 1 has died, and is started again", flush=True)
        processes[1] = Process(target=train, args=(server.address, 1))
        processes[1].start()
        for process in processes:
            process.join()
    print("exit codes:", [process.exitcode for process in processes])
