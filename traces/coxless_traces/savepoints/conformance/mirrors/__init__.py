"""Runs real launchers, all in one process, in lockstep with the model of a job on several machines.

A *launcher* is the `coxless run` process of a machine. A *slot* is the memory file with one rank's part of a savepoint,
and a *mirror* is a copy of it on another machine.

lockstep.py   what the launchers do in each step of the model, and what is compared. Start here
launcher.py   a real launcher whose clock, threads and rank are played by the replay
crew.py       the protocol on a real store, one iteration at a time
plans.py      compares the library's recovery plans with the model's

The slots, mirrors, checkpoint folders and the store are real. The trace says who is blamed, when a deadline passes, and
which message arrives. No rank is a process and no heartbeat is sent, so the host's load does not change the result.
"""
