"""What a vanished machine, a cut link and a slow network cost: coxless beside plain DDP and torchft.

jobs.py          the systems, and a running job on hosts in namespaces
rank.py          the program of a rank, with `DataParallel` or DDP
with_torchft.py  the same with torchft
"""
