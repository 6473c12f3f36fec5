"""Simulated processes, threads, signals and clocks.

`scheduler.py` runs them, and `standins.py` substitutes them for the real ones in the library.
"""
