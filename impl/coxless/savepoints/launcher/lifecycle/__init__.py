"""The decisions of `coxless run --savepoints`, such as when to save or restart, as a state machine without I/O.

`transition(state, event)` returns the next state and a list of effects. Time is an event, too.
`drivers/driver.py` holds the state, and performs the effects. A *slot* is the memory for one savepoint of one
rank, a *boundary* is the place between two steps, and a *tick* numbers a boundary: see `coxless.savepoints`.

The launchers of a job run the protocol as one crew, and each votes for its own ranks. They form a ring, in which each
keeps a *mirror*, a copy of the savepoint of the machine before it. A single machine has no mirror, and its commits do
not wait for the store. A *start* is one run of all ranks, from the top of the script.

1. When a savepoint is due, the first launcher sets a *fence*: each rank waits at its next boundary until the highest
   tick of all machines is known. These calls go down a tree, so no launcher makes more than eight at once.
2. A launcher whose ranks have written pulls the slots of the same tick from the launcher before it, and then votes yes.
   So no launcher is ahead of its predecessor, and in a ring this means that all have saved the same tick. The savepoint
   counts if no member has left in that iteration.
3. A launcher whose ranks have ended votes that it holds no state. That vote ends the start, as does any change of the
   members.
4. Each launcher then puts a report into the store: the parts that it has, how its ranks have failed, and whom it cannot
   reach. From these the first launcher computes a *plan*: start, wait, commit a candidate, read a checkpoint, or end.
5. Each launcher fetches the parts that the plan gives it, and votes. Only after the commit does it drop a part, leave,
   or start its ranks. Otherwise all report again.

A *candidate* is a savepoint that all machines have written, but not yet mirrored. It outlives its start. If the job
goes on, a plan mirrors and commits it. If the job ends, each machine writes its part without a mirror.

Since the crew makes every decision, a lost call between launchers can only delay or fail a savepoint. The plan is the
only message whose size grows with the number of machines.

transition.py   `transition(state, event)`. Start here, with state.py, events.py and effects.py
rounds.py       answers the ranks at their boundaries, and says when a savepoint is due
commits.py      mirrors a savepoint, and votes on it
control.py      the notices between the launchers of a start
checkpoints.py  which savepoint is written, when and where
group.py        the ranks' processes: their start, their end, and the blame
hangs.py        the evidence against each rank, and the deadline of the set-up
recovery.py     between two starts: report, prepare the plan, vote
stop.py         SIGTERM, and what fits `--grace`
evidence.py     the rule for deleting a copy, and for exiting with 0
ending.py       the last write, and leaving the crew
retries.py      when a last write that has failed is tried again
tasks.py        the deadlines and interruptions of blocking work
planning.py     what the job does after a fault: which machines run, from which savepoint
blame.py        whether a failure is a bug of the script, or a broken machine
notices.py      the messages between the launchers
"""
