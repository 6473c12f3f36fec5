"""Replays the savepoints model on the library's state machine, real slots in memfds, and a crew of one member.

lockstep.py    what the library does in each step of the model, and what is compared
next_start.py  whether the launcher's state machine starts the ranks again
scratch.py     the folder of a run
"""
