"""Where other libraries, such as DeepSpeed, keep their state. Users import the interface from `coxless.adapters`.

adapter.py has the interface. Each other module supports one library, and does not import it.
"""

from coxless.savepoints.adapters import accelerate, bitsandbytes, deepspeed, fabric, fsdp1, torchtitan  # noqa: F401  They register themselves.
from coxless.savepoints.adapters.adapter import Adapter, FlatShard, register

__all__ = ["Adapter", "FlatShard", "register"]
