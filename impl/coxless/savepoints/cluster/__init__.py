"""The launchers of a job are a crew, and each mirrors the slots of the one before. One machine is a ring of one.

planning.py     what the job does after a fault: which machines run, from which savepoint. Start here
blame.py        whether a failure is a bug of the script, or a broken machine
identity.py     whether a launcher's line is that of the job
gossip.py       which files the ranks of all machines have read and written
records.py      the reports and plans that go through the store
node.py         the thread for the state machine's blocking tasks
messenger.py    the thread for its notices, and notices.py their types
membership.py   the launcher's place in the crew, and alone.py in a crew of one
mandate.py      keeps that crew to its term, where the store can move
wire.py         calls between launchers, and peers.py their addresses and links
transfer.py     copying slots from another machine
news.py         the log and the events, and bulletin.py what `coxless status` reads
"""
