"""Delta transfer: updates a rank's state from its peers, sending only the pieces that differ. Start at `transfer`.

So a frozen base model does not travel. Up to eight holders of the state share the work, and none of them is written to.
Only the single collectives have a timeout, so a slow transfer that makes progress completes.

A state above 32 MiB is written in place, which leaves the receiver's replica unusable until the transfer ends. If that
replica could be needed after one more death, the receiver keeps copies instead. If all of several holders die during
one transfer, the job needs a checkpoint.
"""

from coxless.training.state.delta.base import Base
from coxless.training.state.delta.transfer import synchronize

__all__ = ["Base", "synchronize"]
