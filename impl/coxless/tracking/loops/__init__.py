"""Resumable loops, such as `state.range`, for a script that calls `coxless.track`.

state.py        the object that `track` returns
hooks.py        what is watched in torch during an entry
iterators.py    what the script's `for` statements get
loops.py        the loops that are active, and position.py how a later entry finds them again
engine.py       what they need of whoever takes their savepoints
feeds.py        a tracked loader and its open passes
bars.py         moves the progress bars around a resumed loop
gradients.py    whether gradients are being accumulated
"""
