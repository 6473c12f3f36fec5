"""Implements `coxless run`: starts the store and the ranks, restarts failed ranks, and marks dead processes.

supervisor.py     runs the ranks of a machine. Start here
placement/        determines which ranks those are, and rendezvous.py how the launchers meet
lifecycle/        the state machine of a job with savepoints
drivers/          the threads and the I/O for that state machine
failover/         moves the store to another launcher
wire.py           calls between launchers, and peers.py their addresses
auth_token.py     their shared secret, and contacts.py how a new launcher checks its own
affinity.py       binds ranks to CPUs, and reaper.py stands in for a container's init
watch/            detects ranks that exit or hang
standby/          the fork server for warm restarts
source_snapshot/  makes restarted ranks run the code that the launch began with
terminal/         shares the terminal among the ranks
"""
