"""Resuming a pass over a DataLoader, a sampler or another iterable after any of its batches."""

from coxless.training.elastic.loading.anatomy import is_loader
from coxless.training.elastic.loading.counting import counting_from
from coxless.training.elastic.loading.cursor import Cursor, resumable

__all__ = ["Cursor", "counting_from", "is_loader", "resumable"]
