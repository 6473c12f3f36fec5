"""Savepoints that outlive the process: each rank copies its state into host memory that the launcher owns.

machine.py      which slot is written, when a savepoint is committed, and which one is resumed. Start here
interval.py     how often savepoints are taken
slots.py        the format of a slot, and images.py a slot in several files or on another machine
trees.py        a tree of values and tensors, as the index and the tensors of a slot
messages.py     the socket and the shared page between a rank and its launcher
client.py       a rank's side, with writer.py and resumed.py
checkpoints/    committed savepoints on disk
launcher/       the launcher's side
cluster/        several machines: mirrors, and who runs which ranks

docs/explanation/architecture.md explains it.
"""
