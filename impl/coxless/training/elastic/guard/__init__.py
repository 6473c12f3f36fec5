"""Torch's own process groups for one entry, with waits that end when a rank is lost. Start with `groups.py`."""

from coxless.training.elastic.guard.groups import Groups
from coxless.training.elastic.guard.internals import check_torch

__all__ = ["Groups", "check_torch"]
