"""Brings ranks to a state that others hold, and sends only the pieces in which theirs differs. Start at `transfer`."""

from coxless.training.state.delta.base import Base
from coxless.training.state.delta.transfer import synchronize

__all__ = ["Base", "synchronize"]
