"""`coxless check training`: model-checks the state machine of `DataParallel` ("the machine") in a modelled job.

world.py      the state of a job: processes, crew, disk, and what the properties remember
effects.py    what one process does in each phase, and what its script does
transfers.py  the rendezvous, and how a state travels after it
system.py     the other steps that ranks take together, the faults, and the properties
reduction.py  state-space reduction: drops the fields that no later step reads
mutants.py    the machine without one of its guards
recorded/     the check of what real ranks have recorded
"""
