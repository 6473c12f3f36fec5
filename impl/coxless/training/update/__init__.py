"""The exchange for one optimizer update: the participants compare their step's metadata and average gradients."""

from coxless.training.update.averager import Averager, Update

__all__ = ["Averager", "Update"]
