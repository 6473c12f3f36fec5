"""Checks a user's unmodified code on the simulation's threads, clock and store: `coxless hypothesis --code`.

Start with `search.py`, which looks for faults that make a run fail. `run.py` is one such run.
"""
