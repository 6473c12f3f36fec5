"""The threads and I/O of `coxless run --savepoints`: feeds events to its state machine, and performs the effects.

That state machine is `lifecycle`. A *slot* is the memory for one savepoint of one rank.

    thread              reports                                           performs
    the supervisor      a process has ended or stands still; SIGTERM      start or kill a rank
    one for each rank   a rank asks for a slot, or has copied its state   grant a slot
    the crew's          a decision, a plan, the progress of a transfer    vote, pull, report, load
    the messenger       a notice of another launcher                      send a notice
    one for each write  progress, success, failure                        write a checkpoint

keeper.py       what the supervisor uses: the starts of the job, and its end. Start here
driver.py       holds the state and the slots, dispatches events, and performs effects
wakeup.py       ends the supervisor's sleep at a fault
job.py          the state machine's configuration
server.py       the socket, with a thread for each rank, and answers.py their calls
journal.py      records what the launcher does, for `coxless validate`
history.py      the figures and words for the log, the events and `coxless status`
fingerprints.py keeps fingerprints of the step after a savepoint, and verdicts.py reports if a resume differs
memory.py       makes the slots, in memory or as files
sharing.py      which rank copies a tensor that several have
archiver.py     writes checkpoints in the background
cluster/        coordinates with the launchers of other machines
health/         finds the rank that hangs, is slow, or has diverged
"""
