"""One replica group of torchft, of one rank. Arguments: the job's folder, and "default" or "tuned".

After its imports the process reads its rank from its standard input, so it can also wait as a standby.
"""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # the first optimizer would import it, and a standby is to have done that
from torch.distributed import GradBucket, TCPStore
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport

from bench.goodput.job import Job, Tail
from bench.goodput.ranks.workload import Workload

TIMEOUT = timedelta(seconds=2)
"""Of a tuned collective, for each 128 MiB of state: it must outlast a step in which a replica heals."""
HEARTBEAT = timedelta(milliseconds=20)


class Surviving(DistributedDataParallel):  # type: ignore[misc]
    """torchft's DDP, with one correction.

    In 0.2.0 its hook raises AssertionError when an all-reduce of Gloo fails, so one death ends all replicas. This hook
    waits as that one does, and leaves a failure to the Manager, which then does not commit the step.
    """

    @staticmethod
    def _comm_hook(state: Manager, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        state.allreduce(bucket.buffer()).wait()
        done: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        done.set_result(bucket.buffer())
        return done


def tuned(workload: Workload) -> dict[str, Any]:
    """The Manager's options for the shortest recovery. The lighthouse's are in replicas.py."""
    workload.make_moments()  # so that a replica which joins receives all of its state in place
    state_bytes = sum(tensor.nbytes for tensor in workload.tensors().values())
    timeout = max(TIMEOUT, TIMEOUT * state_bytes / 2**27)
    group = ProcessGroupGloo(timeout=timeout)
    transport = PGTransport(
        group, timeout, torch.device("cpu"), state_dict=lambda: {"user": {"default": workload.state_dict()}}
    )
    return {
        "pg": group,
        "checkpoint_transport": transport,
        "timeout": timeout,
        "heartbeat_interval": HEARTBEAT,
        "init_sync": False,
    }


def main(job: Job, settings: str) -> None:
    os.environ["RANK"] = input()
    workload = Workload(job)
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        load_state_dict=workload.load_state_dict,
        state_dict=workload.state_dict,
        min_replica_size=workload.work.ranks - 1,
        replica_id=f"rank{workload.rank}",
        store_addr="127.0.0.1",
        store_port=store.port,
        rank=0,
        world_size=1,
        hostname="127.0.0.1",
        **(tuned(workload) if settings == "tuned" else {"pg": ProcessGroupGloo()}),
    )
    model, optimizer = Surviving(manager, workload.model), Optimizer(manager, workload.optimizer)
    while job.goes_on(manager.current_step()):
        optimizer.zero_grad()  # begins the quorum, which runs beside the computation, as does healing
        loss = workload.backward(model, manager.current_step())
        manager.allreduce(loss).wait()  # the mean. Before the vote, which a failure here has to decide too
        if manager.should_commit():  # as `optimizer.step()`, which does not tell the decision
            workload.optimizer.step()
            workload.committed(manager.current_step(), manager.num_participants(), mean_loss=loss.item())
        else:
            job.tell("failed")
    workload.finish()
    reports = Tail(job.reports_file)
    while sum(each["what"] == "finished" for each in reports.lines()) < workload.work.ranks:  # they need this store
        time.sleep(0.1)
    os._exit(0)  # its threads would wait for peers that have gone


if __name__ == "__main__":
    main(Job(Path(sys.argv[1])), sys.argv[2])
