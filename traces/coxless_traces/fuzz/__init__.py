"""Random runs of the model, and of the library beside it, until one fails.

run.py        one run of the library, in lockstep with the model
coverage.py   what the runs have shown so far
chance.py     chooses the next step
search.py     makes run after run, and shortens one that fails
library.py    the library on a store, for scenarios and the Hypothesis machine
"""
