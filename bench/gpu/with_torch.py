"""Plain torch for one rank, and DDP for more. The script logs nothing, so it never waits for the GPU."""

import torch.distributed as dist
from torch import nn

from bench.gpu.work import Updates, Work
from coxless.training.group.scheduling import batch_threads


def train(work: Work) -> Updates:
    place, model = work.place, work.model
    if place.size > 1:
        host, _, port = place.store.rpartition(":")
        store = dist.TCPStore(host, int(port))
        with batch_threads():  # as `DataParallel` starts Gloo's threads
            dist.init_process_group(
                "nccl" if work.on_gpu else "gloo", store=store, rank=place.rank, world_size=place.size
            )
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    while True:
        work.backward(work.forward(model))
        work.clip()
        work.optimizer.step()
        work.optimizer.zero_grad()
        yield place.size
