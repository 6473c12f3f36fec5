"""The launcher's side of the savepoints.

keeper.py       the thread that answers the ranks, and drives the machine. Start here
memory.py       makes the slots, in memory or as files
sharing.py      which rank copies a tensor that several have
committer.py    the launcher's place in the crew
archiver.py     writes checkpoints in the background
faults.py       whose fault ended a start, and whether another start can help
"""
