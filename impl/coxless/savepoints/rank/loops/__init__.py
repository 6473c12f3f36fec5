"""Resumable loops, such as `state.range`, for a script that calls `coxless.track`.

state.py        the object that `track` returns
hooks.py        the hooks on torch's optimizers, loaders and modules
iterators.py    the iterators for the script's `for` statements
loops.py        the loops that are active, and position.py how a resume finds them again
engine.py       what the loops and `SlotEngine` hand to each other
feeds.py        a tracked loader and its open iterators
bars.py         moves the progress bars around a resumed loop
gradients.py    whether gradients are being accumulated
"""
