"""The model for `coxless check mirrors`: a ring of machines, each with a copy of its predecessor's savepoint.

commits.py      a machine's steps during a start
recovery.py     its steps between two starts
planning.py     the plan that follows from the reports
writes.py       checkpoints, and the last write
rescue.py       what is kept if the last write fails
evidence.py     what is announced, deleted, or called a success
waits.py        waits that see no progress, and their deadlines
system.py       the crew and the faults
properties.py   M1 to M12, L1, and the situations that a search has to reach
state.py        the state, and the guards that a mutant may lack
"""
