"""A strategy for Lightning's Trainer, whose survivors go on.

strategy.py  what the Trainer calls
fit.py       the fit loop, cut into transactions
logs.py      takes `self.log` and torchmetrics from each micro-batch to all ranks
loggers.py   lets a logger go on in the same folder on another rank

Patches:
    - `CrewStrategy`: during `fit` it replaces methods of that Trainer's own loops and loggers, and no class. It removes
      Lightning's handler of SIGTERM, and changes `rank_zero_only.rank` when another rank begins to write.
"""
