"""Adapters tell `coxless.track` and the Trainers how to save the objects of other libraries, such as DeepSpeed."""

from coxless.savepoints.adapters import Adapter, FlatShard, register

__all__ = ["Adapter", "FlatShard", "register"]
