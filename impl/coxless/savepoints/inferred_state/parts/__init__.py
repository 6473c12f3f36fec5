"""Saves, restores and checks state that the script has not passed to `track`, such as its variables and progress bars.

Each is a *part* of a savepoint: `rank/parts/part.py` defines the interface. The *set-up* is the script's code
before its training loop.

variables.py        what the loops change besides the tracked objects
timers.py           the script's readings of a clock, and its time limits
heads.py            applies the user's edits to the code between an epoch's start and its batch loop
conflicts.py        merges the user's edits of values that the training sets too
scope.py            looks up the script's single values by name, for the three above
inputs.py           compares the data that the set-up has computed
restored.py         finds the attributes that a `load_state_dict` should restore, and compares them
own_checkpoints.py  notices a rollback through the script's own files
paths.py            warns of folders and files that the set-up treats differently
bars.py             the counts of progress bars that the script advances by hand
deletions.py        lets a repeated step delete a file again
"""
