"""Performs the I/O of the state machine in `training.machine`. It backs `DataParallel` and `coxless.distributed`.

driver.py           reports what the script does, and runs the phases
context.py          what the effects work on
crew_effects.py     vote, rendezvous, wait, sync
step_effects.py     an update, and the end of a call
recovery.py         a rank that comes back
attempt.py          the collectives of a loop body, which a failure suspends
participants.py     rendezvous and transfer
journal.py          the calls that the script has completed, for a rank that comes back
storage.py          checkpoints, and the rescue of a state that would be lost
progress.py         what is published for ranks that come later
retry_budget.py     when to stop trying
recorded_events.py  what `coxless validate` reads of the machine
evaluation.py       a participant's part of an evaluation
loop.py             tells `break` from an exception
"""
