"""Resumes a savepoint with a different world size than it was written with: reshards tensors and data.

resized.py      the savepoint that this rank would have written. Start here
old_ranks.py    reads and compares what the old ranks have saved
resharding.py   this rank's shard of a tensor, from the old shards that overlap it
differences.py  state that differs between the old ranks: refused, or named in a warning
streams.py      random streams for the ranks that are new
loaders.py      keeps the global batches of the tracked loaders
weighting.py    weights the loss where a global batch does not divide among the ranks

Metrics of torchmetrics are merged. Other state of lost ranks, such as running sums and batch norm statistics, is
dropped with a warning. New ranks get a copy of such state, and their own random streams.

What cannot be resumed raises StateMismatchError with the cause, which the engine hands to the launcher.
"""
