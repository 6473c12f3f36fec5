"""Savepoint parts that save and check inferred state. `tracking/parts/part.py` defines the interface of a part.

variables.py        what the loops change besides the tracked objects
timers.py           the script's readings of a clock, and its time limits
heads.py            applies the edits that act through the head of an epoch
conflicts.py        and those of values that the training sets too
scope.py            the single values by name, for these three
inputs.py           compares the data that the set-up has computed
restored.py         compares the attributes that a `load_state_dict` should restore
own_checkpoints.py  notices a rollback through the script's own files
paths.py            warns of folders and files that the set-up treats differently
bars.py             the counts of progress bars that the script advances by hand
deletions.py        lets a repeated step delete a file again
"""
