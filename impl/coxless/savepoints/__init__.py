"""Savepoints: in-memory checkpoints that survive a rank's crash, because the launcher owns their host memory.

Each rank copies its state into a buffer, called a slot. This package has the code that ranks and launchers share. The
rank's side is in `tracking`, and the launcher's in `launcher`.

machine.py      the ledger: which slot is written, when a savepoint is committed, and which one is resumed
entropy.py      what makes each start's set-up draw the same; seeding.py and trackers.py apply it in a rank
interval.py     how often savepoints are taken
progress.py     bytes and time left of long transfers
slots.py        the format of a slot, and images.py a slot in several files or on another machine
trees.py        a tree of values and tensors, as the index and the tensors of a slot
shards.py       where the shards of a DTensor lie in the whole tensor
messages.py     the socket and the shared page between a rank and its launcher
calls.py        what a rank asks there, and codec.py the JSON of all typed messages
frozen.py       which weights go into the base, which is copied only once
records.py      the reports and plans that go through the store
identity.py     whether a launcher's command is that of the job
faults.py       whose fault ended a start, and whether another start can help
vitals.py       what is measured of a rank's health, and what is found
checkpoints/    committed savepoints on disk

CONTRIBUTING.md explains it.
"""
