"""The parts of a savepoint. Each saves and restores one kind of state, in the phases that `SlotEngine` announces.

part.py       the interface, with the phases in their order. Start here
tracked.py    the objects that the script has named

`resizing.loaders` and `resumes` have further parts.
"""
