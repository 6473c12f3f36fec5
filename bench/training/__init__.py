"""What a training step costs beside torch's DistributedDataParallel: time and peak memory.

Each table compares the median step and the mean step. They differ where all cores compute: Gloo's threads then
interrupt each other, and some steps stall for milliseconds. `DataParallel` prevents that with the scheduling policy
SCHED_BATCH. So with default settings DDP has a far longer mean than median, which hides our own cost.

- jobs.py: the first table. A plain script (script.py) runs under torchrun and under `coxless run`, with their defaults.
- blocks.py: the second table. DDP gets our scheduling policy and our settings of malloc, and there is no launcher.
- times.py: the columns that both have.
"""
