"""The communication for one optimizer step of `DataParallel`: ranks compare their metadata and average gradients."""

from coxless.training.update.averager import Averager, Update

__all__ = ["Averager", "Update"]
