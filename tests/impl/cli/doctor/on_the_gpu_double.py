"""For `coxless doctor --backend`: the double of NCCL. The import registers its device."""

from coxless_traces.testkit.gpu import FakeNccl, gpu

__all__ = ["FakeNccl"]

gpu()
