"""Calls single functions of the library on a GPU. The values of the tensors do not matter."""

import time
from itertools import product

import torch
import torch.distributed as dist
from harness import report

from coxless._internal.trees import digests, generators, pieces
from coxless._internal.trees.checksum import checksum
from coxless.savepoints._internal.pytorch.collectives import NcclStatus
from coxless.savepoints.rank.loops.hooks import _is_zero
from coxless.savepoints.rank.resumes import fingerprint
from coxless.savepoints.trainers.samplers import _of_the_first

ON_THE_DEVICE = {
    "fingerprint": lambda tensor: fingerprint.of_weights({"weight": tensor}),
    "digest": lambda tensor: digests.separate_digests([tensor]),
    "has_nan": pieces.has_nan,
    "is_zero": _is_zero,
}
DTYPES = "float32 float64 bfloat16 float16 float8_e4m3fn float8_e5m2 complex64 bool int8 int64"
VIEWS = {
    "dense": lambda tensor: tensor,
    "scalar": lambda tensor: tensor[1, 1],
    "empty": lambda tensor: tensor[:0],
    "transposed": torch.t,
    "with gaps": lambda tensor: tensor[1:, ::2],
    "expanded": lambda tensor: tensor[:1].expand(4, -1),
}


def generator_before_the_first_use():
    """A seed is put off until CUDA is initialized. The state is a seed and an offset."""
    torch.manual_seed(1)
    generators.restore({"accelerator": generators._text(torch.tensor([7, 12]).numpy())}, torch.device("cuda:0"))
    return torch.cuda.initial_seed(), torch.cuda.default_generators[0].get_offset()


def refusals():
    for dtype, view in product(DTYPES.split(), VIEWS):
        tensor = VIEWS[view](torch.empty(6, 8, dtype=getattr(torch, dtype), device="cuda"))
        if not checksum(tensor, thorough=True)[1]:
            yield f"checksum of {view} {dtype}"
        for name, function in ON_THE_DEVICE.items():
            try:
                function(tensor)
            except RuntimeError as error:
                yield f"{name} of {view} {dtype}: {error}"


def extra_mebibytes_for_a_huge_tensor():
    if torch.cuda.mem_get_info()[0] < 9 << 30:
        return None
    huge = torch.empty(1 << 16, 1 << 15, device="cuda")
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    for function in ON_THE_DEVICE.values():
        function(huge.view(-1))
    fingerprint.of_weights({"weight": huge.t()})
    return (torch.cuda.max_memory_allocated() - before) >> 20


def group(backend):
    status = NcclStatus()
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    sent, tensor = _of_the_first(b"text").decode(), torch.empty(4, device="cuda")
    torch.cuda._sleep(2 * 10**9)
    dist.all_reduce(tensor)
    is_pending = status.is_pending()
    torch.cuda.synchronize()
    while status.is_pending():  # until the watchdog has looked
        time.sleep(0.1)
    dist.destroy_process_group()
    return sent, is_pending


report(
    generator=generator_before_the_first_use(),
    refusals=list(refusals()),
    extra=extra_mebibytes_for_a_huge_tensor(),
    groups={backend: group(backend) for backend in ("nccl", "cuda:nccl", "cpu:gloo,cuda:nccl", None)},
)
