"""Coordinates the launchers (the `coxless run` of each machine), and copies savepoints between their machines.

The launchers form a ring, in which each mirrors the slots (savepoint buffers) of the one before. A single machine is a
ring of one. They agree on each commit as a crew, with the same protocol that ranks use.

gossip.py       which files the ranks of all machines have read and written
node.py         the thread for the state machine's blocking tasks. Start here
messenger.py    the thread for messages to and from other launchers
membership.py   the launcher's place in the crew, and alone.py in a crew of one
mandate.py      lets the crew commit only in its current Paxos term, if the store can fail over
transfer.py     copying slots from another machine
news.py         the log and the events, and bulletin.py what `coxless status` reads

Limits that the log or an error reports:

- The job needs each machine until all ranks have finished.
- While one machine cannot write to the checkpoint folder, no checkpoint completes.
- With a torchrun command, a job of two machines or with a MIN of 1 needs its checkpoint folder to go on after a loss.
- A job without a checkpoint begins at step 0 if it loses all machines and its store. It also does if the store has no
  record of its first savepoint, and all machines that knew of that savepoint are lost.
- A machine that is drained while the store is away waits 3 s for it, and then writes its parts to the checkpoint
  folder or a rescue folder. Only those in the checkpoint folder count at the next start.
- A launcher that survives a requeue keeps its lease on the checkpoint folder for up to `--advance-timeout`. New
  launchers join it. If they cannot reach it, or its job had only just started, they are refused with its host and pid.
- If all ranks time out in NCCL, no machine is blamed: their sequence numbers are not compared.
"""
