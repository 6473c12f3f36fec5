"""A start, a short job and a resume, each beside torchrun.

Each ratio is given on the clock, and in processor time of all the job's processes, which a busy machine disturbs less.
Both launchers import torch before they start a rank. coxless adds its own modules, and a process for the store. Its
standby does not start in a job as short as these.
"""
