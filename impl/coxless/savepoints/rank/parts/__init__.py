"""The parts of a savepoint: each is an object that saves and restores one kind of training state.

part.py       the interface, with the phases in which `SlotEngine` calls a part. Start here
tracked.py    the objects that the script has named

`resizing.loaders` and `resumes` have further parts.
"""
