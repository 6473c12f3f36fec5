"""The model of savepoints in lockstep with the library: its machine, its slots in memfds, and a crew of one.

lockstep.py   what the library does in each step of the model, and what is compared
jobs/         the same for the model of several machines, with real launchers
failover.py   the same for the model of the store's failover, with real voters
network.py    the calls between launchers, without sockets and timeouts
scratch.py    the folder of a run
plans.py      the plans of the model of several machines, beside those of the library
runs.py       the replay of a trace, of a cover of all transitions, and of the runs of Hypothesis
"""
