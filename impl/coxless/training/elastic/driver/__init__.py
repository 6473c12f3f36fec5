"""Runs the training machine around an elastic function.

driver.py     calls the function, and reports its end to the machine
host.py       reports its savepoints
deferral.py   large parameters, which a rank that joins gets once it has built its own
committed.py  the last committed savepoint, in the place of the machine's replica
private.py    a rank's private state, of which only the changes travel
exchange.py   the all-gather of it
inputs.py     what the function reads from outside, put back for each entry
results.py    what a rank that comes back learns of a call that has ended
"""
