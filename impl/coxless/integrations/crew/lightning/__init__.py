"""A strategy for Lightning's Trainer, whose survivors go on.

strategy.py  what the Trainer calls
fit.py       the fit loop, cut into transactions
logs.py      takes `self.log` and torchmetrics from each micro-batch to all ranks
loggers.py   lets a logger go on in the same folder on another rank
"""
