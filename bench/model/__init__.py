"""Measures the searches of the model: their speed (`python -m bench.model`), and how many bugs each finds."""
