"""One update: what the participants say of their step, and the mean of what they computed."""

from coxless.training.update.averager import Averager, Update

__all__ = ["Averager", "Update"]
