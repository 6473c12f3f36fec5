"""Resuming a pass over a DataLoader, a sampler or another iterable after any of its batches. Start with `cursor.py`."""
