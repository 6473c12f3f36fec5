"""Delta transfer: updates a rank's state from its peers, sending only the pieces that differ. Start at `transfer`.

A frozen base model is therefore not sent. Up to eight ranks that have the training state share the sending, and their
state is only read. Only the single collectives have a timeout, so a slow transfer that makes progress completes.

A state above 32 MiB is written in place, which leaves the receiver's replica unusable until the transfer ends. If that
replica could be needed after one more death, the receiver keeps copies instead. If several ranks have the training
state, and all of them die during one transfer, the job needs a checkpoint.
"""

from coxless.training.state.delta.base import Base
from coxless.training.state.delta.transfer import synchronize

__all__ = ["Base", "synchronize"]
