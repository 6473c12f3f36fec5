"""Checks that the executable model refines the proof: each step of the model consists of steps that the proof covers.

For jobs of any size, `refinement.py` runs the model's step functions (`source.py`) on symbolic values (`symbols.py`,
`sets.py`, `replies.py`), and asks the solvers whether each path consists of steps of the proof (`chains.py`). For small
jobs, `conformance.py` asks the same of one transition, and `graph.py` of all transitions that a search reaches.
"""
