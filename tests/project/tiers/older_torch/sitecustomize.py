"""Removes from the installed torch the barrier command, which the stores of torch 2.11 do not have.

Every Python process whose PYTHONPATH contains this folder imports this module.
"""

import sys

import torch.distributed as dist

for kind in (dist.Store, dist.TCPStore, dist.HashStore, dist.FileStore, dist.PrefixStore):
    if "barrier" in vars(kind):
        del kind.barrier
print("The stores have no barrier command.", file=sys.stderr)
