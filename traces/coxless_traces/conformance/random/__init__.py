"""Fuzzing: makes random runs of a model, optionally with the library in lockstep, until one fails.

coverage.py   counts what the runs have covered
chance.py     chooses the next step
search.py     makes runs until one fails, and shrinks that one
"""
