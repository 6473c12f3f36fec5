"""`coxless check mirrors`: the savepoints of several machines, each of which mirrors the one before it.

commits.py      a machine's steps during a start
recovery.py     its steps between two starts
planning.py     the plan that follows from the reports
system.py       the crew, the checkpoint folder and the faults
properties.py   M1 to M8, L1, and the situations that a search has to reach
state.py        the state, and the guards that a mutant may lack
"""
