"""What ties the proof to the functions that the search explores.

For all sizes: `refinement.py` runs the model's step functions (`source.py`) on symbolic values (`symbols.py`,
`sets.py`, `replies.py`), and asks the solvers whether each path consists of steps of the proof (`chains.py`). Within
bounds: `conformance.py` asks the same of one transition, and `graph.py` of all that a search reaches.
"""
