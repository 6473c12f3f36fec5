"""Coordinates the launchers of a job, and copies savepoints between their machines.

The launchers form a ring, in which each mirrors the slots (savepoint buffers) of the one before. A single machine is a
ring of one. They agree on each commit as a crew, with the same protocol that ranks use.

gossip.py       which files the ranks of all machines have read and written
node.py         the thread for the state machine's blocking tasks. Start here
messenger.py    the thread for its notices
membership.py   the launcher's place in the crew, and alone.py in a crew of one
mandate.py      keeps that crew to its term, where the store can move
tenancy.py      keeps the launcher out of another job, where it cannot
transfer.py     copying slots from another machine
news.py         the log and the events, and bulletin.py what `coxless status` reads
"""
