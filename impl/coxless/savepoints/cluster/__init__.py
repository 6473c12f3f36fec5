"""Savepoints of a job on several machines. Their launchers are a crew, and each mirrors the slots of the one before.

planning.py     what the job does after a fault: which machines run, from which savepoint. Start here
blame.py        whether a failure is a bug of the script, or a broken machine
records.py      the reports and plans that go through the store
node.py         a launcher's thread: recovery.py between two starts, and commits.py during one
context.py      what these share with each other and with the supervisor
membership.py   the launcher's place in the crew
wire.py         calls between launchers
transfer.py     copying a slot from another machine
"""
