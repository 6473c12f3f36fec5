"""Test doubles for a machine without a GPU: a fake GPU device, and a backend that fails as NCCL does.

    model = Net().to(gpu())
    trainer = DataParallel(crew, model, optimizer, backend=FakeNccl)

They imitate what the sources of torch and NCCL say. They are slow, and have no streams: a thread waits where
its stream would, at the next use of the tensor.
"""

from coxless_traces.testkit.gpu.backend import FakeNccl
from coxless_traces.testkit.gpu.device import blocking_copies, gpu, synchronize

__all__ = ["FakeNccl", "blocking_copies", "gpu", "synchronize"]
