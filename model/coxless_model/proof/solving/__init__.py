"""Runs the SMT solvers z3 and cvc5 on the proof's obligations (the formulas to prove). Both must prove each one.

Start with `solved.py`, which runs them in parallel. `solvers.py` runs one solver on one query. `known.py` caches the
answers for the next run. `examples.py` finds a small counterexample to an obligation that fails. None of these modules
depends on the protocol.
"""
