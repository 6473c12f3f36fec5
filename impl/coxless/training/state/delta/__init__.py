"""Delta transfer: updates a rank's state from its peers, sending only the pieces that differ. Start at `transfer`."""

from coxless.training.state.delta.base import Base
from coxless.training.state.delta.transfer import synchronize

__all__ = ["Base", "synchronize"]
