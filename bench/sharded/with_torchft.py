"""torchft's HSDP: a lighthouse, and replicas that are forked from a warm process as soon as a rank ends.

It is tuned as in bench/goodput. Its argument is the job's folder.
"""

import json
import multiprocessing
import multiprocessing.connection
import os
import socket
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch._dynamo
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer

from bench.sharded.workload import Work, Workload

TIMEOUT = timedelta(seconds=5)
"""Of a collective. It must outlast a step in which a replica heals."""


def shards_of(workload: Workload) -> dict[str, torch.Tensor]:
    """Return this rank's tensors of the model and the optimizer, which a transfer writes in place."""
    tensors = {}
    for name, parameter in workload.model.named_parameters():
        for key, each in {"weight": parameter, **workload.optimizer.state[parameter]}.items():
            tensors[f"{name} {key}"] = each.detach().to_local() if hasattr(each, "to_local") else each
    return tensors


def train(folder: Path, replica: int, rank: int, shards: int, port: int, lighthouse: str) -> None:
    store = dist.TCPStore("127.0.0.1", port, is_master=rank == 0, wait_for_workers=False)
    dist.init_process_group("gloo", store=dist.PrefixStore("fsdp", store), rank=rank, world_size=shards)
    workload = Workload(folder, replica, rank)
    workload.build(init_device_mesh("cpu", (shards,)))
    for each in workload.model.parameters():
        moments = {key: torch.zeros_like(each) for key in ("exp_avg", "exp_avg_sq")}
        workload.optimizer.state[each] = {"step": torch.tensor(0.0), **moments}
    tensors, group = shards_of(workload), ProcessGroupGloo(timeout=TIMEOUT)

    def load(state: dict[str, torch.Tensor]) -> None:
        for name, each in state.items():
            tensors[name].copy_(each)

    transport = PGTransport(group, TIMEOUT, torch.device("cpu"), state_dict=lambda: {"user": {"default": tensors}})
    manager = Manager(
        pg=group,
        load_state_dict=load,
        state_dict=lambda: tensors,
        min_replica_size=workload.work.replicas - 1,
        replica_id=f"replica{replica}",
        store_addr="127.0.0.1",
        store_port=port,
        rank=rank,
        world_size=shards,
        hostname="127.0.0.1",
        lighthouse_addr=lighthouse,
        checkpoint_transport=transport,
        timeout=TIMEOUT,
        heartbeat_interval=timedelta(milliseconds=20),
        init_sync=False,
    )
    for layer in workload.model:
        layer.set_all_reduce_hook(lambda gradients: manager.allreduce(gradients).wait())
    while True:
        manager.start_quorum()
        workload.optimizer.zero_grad()
        manager.allreduce(workload.backward(workload.work.rows)).wait()  # all systems log the mean loss
        if manager.should_commit():
            workload.optimizer.step()
            replicas = manager.num_participants()
            workload.updated(manager.current_step(), replicas, replicas * shards * workload.work.rows)


def main(folder: Path) -> None:
    work = Work(*json.loads((folder / "work").read_text()))
    tuned = {"join_timeout_ms": 60_000, "quorum_tick_ms": 10, "heartbeat_timeout_ms": 200}
    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=work.replicas - 1, **tuned)
    address = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__spec__.name])

    def start(replica: int) -> list[Any]:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        places = [(folder, replica, rank, work.shards, port, address) for rank in range(work.shards)]
        processes = [context.Process(target=train, args=place) for place in places]
        for process in processes:
            process.start()
        return processes

    running = [start(replica) for replica in range(work.replicas)]
    while True:
        multiprocessing.connection.wait([each.sentinel for processes in running for each in processes])
        for replica, processes in enumerate(running):
            if not all(each.is_alive() for each in processes):
                for each in processes:
                    each.kill()
                running[replica] = start(replica)


if __name__ == "__main__":
    os.environ["TORCHFT_USE_OTEL"] = "false"
    main(Path(sys.argv[1]))
