"""Implements `coxless run`: starts the store and the ranks, restarts failed ranks, and marks dead processes.

supervisor.py     runs the ranks of a machine. Start here
placement/        which ranks those are, and rendezvous.py how the launchers meet
lifecycle/        the state machine of a job with savepoints
drivers/          performs its effects
failover/         moves the store to another launcher
wire.py           calls between launchers, and peers.py their addresses
auth_token.py     the token that they share, and contacts.py how a newcomer checks its own
affinity.py       binds ranks to CPUs, and reaper.py stands in for a container's init
watch/            what the supervisor finds out about its ranks
standby/          the fork server for warm restarts
source_snapshot/  keeps a launch to the sources that it began with
terminal/         shares the terminal among the ranks
"""
