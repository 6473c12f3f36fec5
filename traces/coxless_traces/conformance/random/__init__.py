"""Fuzzing: makes random runs of a model, optionally with the library in lockstep, until one fails.

coverage.py   what the runs have shown so far
chance.py     chooses the next step
search.py     makes run after run, and shortens one that fails
"""
