"""The launcher's decisions in a job with savepoints, as a pure state machine: no I/O, and time is an event.

The launchers mirror savepoints in a ring; a single machine is a ring of one. `launcher/drivers/driver.py` holds the
state, and performs the effects.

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
