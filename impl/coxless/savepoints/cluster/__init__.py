"""Savepoints of a job on several machines. Their launchers are a crew, and each mirrors the slots of the one before.

planning.py     what the job does after a fault: which machines run, from which savepoint. Start here
blame.py        whether a failure is a bug of the script, or a broken machine
records.py      the reports and plans that go through the store
node.py         a launcher's thread: recovery.py between two starts, commits.py during one, and ending.py
context.py      what these share with each other and with the supervisor
rounds.py       how the ranks of all machines come to one boundary
membership.py   the launcher's place in the crew
wire.py         calls between launchers, and peers.py their addresses and links
transfer.py     copying slots from another machine
news.py         the log and the events
"""
