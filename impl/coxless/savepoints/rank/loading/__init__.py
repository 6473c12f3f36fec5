"""Resumes a DataLoader, a sampler or another iterable in mid-epoch, after any batch. Start with `cursor.py`."""
