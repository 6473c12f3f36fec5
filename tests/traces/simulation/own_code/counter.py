"""A module beside `programs.py`, with state."""

RANKS = []
