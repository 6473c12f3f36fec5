"""torchft with one rank in each replica group. Rank 0 has the lighthouse. For a kill it is tuned as for the goodput."""

import os
from datetime import timedelta
from typing import get_type_hints

from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo, ProcessGroupNCCL
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer

from bench.goodput.ranks.with_torchft import HEARTBEAT, TIMEOUT, Surviving
from bench.gpu.work import Updates, Work

PATIENCE = timedelta(minutes=2)
"""The timeout of a collective, except in the steps around a kill. A first step may compile."""


def train(work: Work) -> Updates:
    # Else torch's watchdog ends a survivor as soon as NCCL reports the broken connection.
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
    place, tuned = work.place, work.place.loses_a_rank
    host, _, port = place.store.rpartition(":")
    shared = TCPStore(host, int(port))
    least = place.size - place.loses_a_rank
    if place.rank == 0:
        timing = {"join_timeout_ms": 60_000, "quorum_tick_ms": 10, "heartbeat_timeout_ms": 200 if tuned else 5000}
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=least, **timing)
        shared.set("lighthouse", f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}")
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    group = (ProcessGroupNCCL if work.on_gpu else ProcessGroupGloo)(timeout=PATIENCE)
    manager = Manager(
        pg=group,
        load_state_dict=work.model.load_state_dict,  # no rank joins late, so no state is sent
        state_dict=work.model.state_dict,
        checkpoint_transport=PGTransport(group, PATIENCE, work.device),
        min_replica_size=least,
        replica_id=f"rank{place.rank}",
        store_addr="127.0.0.1",
        store_port=store.port,
        rank=0,
        world_size=1,
        hostname="127.0.0.1",
        lighthouse_addr=shared.get("lighthouse").decode(),
        timeout=PATIENCE,
        quorum_timeout=PATIENCE,
        init_sync=False,
        **({"heartbeat_interval": HEARTBEAT} if tuned else {}),
    )
    hook = Surviving._comm_hook
    hook.__annotations__ = get_type_hints(hook)  # DDP refuses postponed annotations, which a copy for 3.12 has
    model = Surviving(manager, work.model, gradient_as_bucket_view=True)
    shared.set(f"rank {place.rank}", "")
    shared.wait([f"rank {rank}" for rank in range(place.size)])  # or the first quorum could leave a rank out
    while True:
        manager.start_quorum()
        work.optimizer.zero_grad()
        loss = work.forward(model)
        manager.wait_quorum()  # as its first all-reduce would. So a victim dies as a member of this step
        work.backward(loss)
        work.clip()
        if manager.should_commit():
            work.optimizer.step()
            if tuned:
                group.set_timeout(TIMEOUT)
            yield manager.num_participants()
