"""A generic model checker, with exhaustive search, liveness checks, symmetry reduction and random walks.

Start with `system.py`, the interface that each system implements, then read `search.py`. `naive_search.py` is the
simplest possible search; tests compare the results of both. Imports nothing else of this package.
"""
