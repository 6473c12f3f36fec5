"""The tracked objects by kind, and how each is copied and restored.

things.py       sorts what the script names
weights.py      parameters and optimizer state, and undo.py their values at the last savepoint
settings.py     parameter groups, schedulers, scalers, modes
objects.py      values, metrics, generators, and whatever has a `state_dict`
gradients.py    whether gradients are pending
"""
