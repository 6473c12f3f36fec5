"""Adapters tell `coxless.track` and the Trainers how to save the objects of other libraries, such as DeepSpeed.

adapter.py has the interface. Each other module supports one library, and does not import it.
"""

from coxless.adapters import accelerate, bitsandbytes, deepspeed, fabric, fsdp1, torchtitan  # noqa: F401  They register themselves.
from coxless.adapters.adapter import Adapter, FlatShard, register

__all__ = ["Adapter", "FlatShard", "register"]
