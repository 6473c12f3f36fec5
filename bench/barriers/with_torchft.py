"""One rank of torchft's agreement: `PYTHON -m bench.barriers.with_torchft METHOD RANK SIZE`.

It runs in torchft's environment, which cannot import coxless. A replica group is one rank. Rank 0 starts the
lighthouse and prints its address, and the other ranks read that from their input. Each further line of the input is
a block of iterations as "FIRST END", and is answered with the seconds of each iteration, as JSON.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer, ManagerClient, ManagerServer

LONG = timedelta(minutes=10)
Meet = Callable[[int], object]


@contextmanager
def quorum_and_commit(rank: int, size: int, lighthouse: str) -> Iterator[Meet]:
    """The two requests that torchft's Manager makes in each step, without the rest of a step."""
    server = ManagerServer(
        replica_id=f"rank-{rank}",
        lighthouse_addr=lighthouse,
        hostname="127.0.0.1",
        bind="127.0.0.1:0",
        store_addr="",
        world_size=1,
        heartbeat_interval=timedelta(milliseconds=100),
        connect_timeout=LONG,
        quorum_retries=0,
    )
    client = ManagerClient(server.address(), connect_timeout=LONG)

    def meet(i: int) -> None:
        client._quorum(
            group_rank=0,
            step=i,
            checkpoint_metadata="",
            shrink_only=False,
            timeout=LONG,
            commit_failures=0,
            init_sync=False,
        )
        client.should_commit(group_rank=0, step=i, should_commit=True, timeout=LONG)

    yield meet
    server.shutdown()


@contextmanager
def whole_manager(rank: int, size: int, lighthouse: str) -> Iterator[Meet]:
    """The Manager as its users call it, with nothing reduced in between. It is the counterpart of `Crew.advance`."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=size,
        replica_id=f"rank-{rank}",
        store_addr="127.0.0.1",
        store_port=store.port,
        rank=0,
        world_size=1,
        lighthouse_addr=lighthouse,
        hostname="127.0.0.1",
        init_sync=False,
        timeout=LONG,
        quorum_timeout=LONG,
        connect_timeout=LONG,
    )

    def meet(i: int) -> None:
        manager.start_quorum()
        manager.should_commit()

    yield meet
    manager.shutdown(wait=False)


METHODS = {"torchft quorum + commit": quorum_and_commit, "torchft Manager": whole_manager}


def main(method: str, rank: int, size: int) -> None:
    torch.set_num_threads(1)
    if rank == 0:
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=size)
        address = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
        print(address, flush=True)
    else:
        address = input()
    with METHODS[method](rank, size, address) as meet:
        for line in sys.stdin:
            taken = []
            for i in range(*map(int, line.split())):
                begun = time.perf_counter()
                meet(i)
                taken.append(time.perf_counter() - begun)
            print(json.dumps(taken), flush=True)
    if rank == 0:
        lighthouse.shutdown()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
