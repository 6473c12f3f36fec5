"""One replica group of torchft, of one rank. Its argument is "default" or "tuned", as in the goodput benchmark."""

import os
import socket
import sys
from typing import Any

import torch
from torch.distributed import TCPStore
from torchft import Manager, Optimizer, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport

from bench.goodput.ranks.with_torchft import HEARTBEAT, TIMEOUT, Surviving
from bench.network.rank import RANKS, Work


def tuned() -> dict[str, Any]:
    group = ProcessGroupGloo(timeout=TIMEOUT)
    transport = PGTransport(group, TIMEOUT, torch.device("cpu"))
    options = {"pg": group, "checkpoint_transport": transport, "timeout": TIMEOUT}
    return options | {"heartbeat_interval": HEARTBEAT, "init_sync": False}


def main(settings: str) -> None:
    work, address = Work(), socket.gethostbyname(socket.gethostname())
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        load_state_dict=work.model.load_state_dict,  # plain SGD has no state
        state_dict=work.model.state_dict,
        min_replica_size=RANKS - 1,
        replica_id=f"rank{os.environ['RANK']}",
        store_addr=address,
        store_port=store.port,
        rank=0,
        world_size=1,
        lighthouse_addr=f"http://{os.environ['STORE']}",
        hostname=address,
        **(tuned() if settings == "tuned" else {"pg": ProcessGroupGloo()}),
    )
    model, optimizer = Surviving(manager, work.model), Optimizer(manager, work.optimizer)
    while True:
        optimizer.zero_grad()  # begins the quorum, which runs beside the computation
        work.backward(model)
        if manager.should_commit():
            work.optimizer.step()
            work.tell(manager.current_step(), manager.num_participants())


if __name__ == "__main__":
    main(sys.argv[1])
