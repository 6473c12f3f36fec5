"""Data loading for `DataParallel`: splits each global batch among the live ranks. Start with `batches.py`."""
