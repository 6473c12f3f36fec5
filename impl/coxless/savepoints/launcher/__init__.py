"""The launcher's side of the savepoints.

keeper.py       what the supervisor uses: the starts of the job, and its end. Start here
rounds.py       drives the machine: answers the ranks, and says when a savepoint is due
server.py       the socket, with a thread for each rank
history.py      the figures and words for the log, the events and `coxless status`
fingerprints.py keeps what the ranks have seen after a savepoint, and verdicts.py tells how a resume compares
memory.py       makes the slots, in memory or as files
sharing.py      which rank copies a tensor that several have
holdings.py     the last savepoint, and its ways to a checkpoint and back
alone.py        commits on one machine, and committer.py is its place in the crew
archiver.py     writes checkpoints in the background
faults.py       whose fault ended a start, and whether another start can help
"""
