"""The model for `coxless check failover`: launchers move the store, and at most one partition of the job goes on.

state.py        terms, acceptors, the network, and the guards that a mutant may lack
elections.py    which term a machine proposes, and the quorums
ballots.py      the steps of Paxos, with the checkpoint folder as an acceptor
system.py       commits, checkpoints and faults
properties.py   F1 to F4, and the situations that a search has to reach
"""
