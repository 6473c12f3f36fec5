"""`coxless check training`: model-checks the state machine of `DataParallel` ("the machine") in a modelled job.

A *replica* is a rank's copy of the training state, and is *torn* if it is half overwritten. A *holder* is a rank whose
replica is up to date. A *position* counts the training's progress. A *call* is one use of `DataParallel` by the script,
such as a loop or an evaluation, and the *journal* lists the finished calls.

world.py      the state of a job: processes, crew, disk, and the history that the properties read
effects.py    what one process does in each phase, and what its script does
transfers.py  the rendezvous, and the state transfers that follow it
system.py     the other steps that ranks take together, the faults, and the properties
reduction.py  state-space reduction: drops the fields that no later step reads
mutants.py    copies of the machine with one condition disabled
recorded/     checks the recordings of real ranks
"""
