"""Abortable process groups: each lasts for one membership epoch, and a failed collective fails on all ranks.

Gloo does not notice every crash: the neighbours of a killed rank get an error, and the others hang until the timeout.
So no wait blocks in the backend for long. It regularly asks the crew whether the step can still complete (`watch`). A
rank that gets an error closes the group, and its closed sockets release the ranks that still wait.

Any other backend is taken for NCCL, which reports no death at all, and has to be aborted (`sentinel.py`). After an
abort its collectives complete with wrong results, on the other ranks too. So a result is valid only after a further
all-reduce has shown that no rank aborted (`EpochGroup.confirm`), or after all ranks have voted for the step.
"""

from coxless.training.group.epoch_group.group import EpochGroup, IsCalm, Watch
from coxless.training.group.epoch_group.rendezvous import (
    BACKENDS,
    MakeBackend,
    make_gloo,
    open_group,
    prefix_of_meeting,
)

__all__ = ["BACKENDS", "EpochGroup", "IsCalm", "MakeBackend", "Watch", "make_gloo", "open_group", "prefix_of_meeting"]
