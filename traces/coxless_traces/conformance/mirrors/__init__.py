"""The model of several machines in lockstep with real launchers, in one process.

lockstep.py   what the launchers do in each step of the model, and what is compared. Start here
launcher.py   a real launcher whose clock, threads and rank are played by the replay
crew.py       the protocol on a real store, one iteration at a time
network.py    the calls between launchers, without sockets and timeouts
plans.py      compares the library's recovery plans with the model's
"""
