"""Replays the model of one machine's savepoints on the library's state machine, real memory and a crew of one member.

A *slot* is the memory file that holds one rank's part of a savepoint. The *ledger* is the launcher's record of which
slots are committed, being written or being read. A *round* is one attempt to write and commit a savepoint.

lockstep.py    what the library does in each step of the model, and what is compared
next_start.py  whether the launcher's state machine starts the ranks again
"""
