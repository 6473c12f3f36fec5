"""Processes, threads, signals and clocks. `scheduler.py` runs them, and `standins.py` shows them to the library."""
