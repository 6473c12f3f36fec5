"""Runs the Trainers of transformers and Lightning on `DataParallel`, so that survivors go on.

Each rank's Trainer believes that it is the only process, and that its batches are the global ones. Its loop is cut into
transactions, each one step of `DataParallel`: an update, an evaluation, a save, or the turn of an epoch. Callbacks that
report on a transaction run after its commit, so a failure never repeats them.

job.py           the transactions. Start here
batches.py       the global batches, and their micro-batches, which do not depend on the ranks that take part
effects.py       takes what a micro-batch leaves on a Python object to all ranks
attributes.py    the state of callbacks
outbox.py        logs and files, whose writer may die
transformers.py  the mixin, with its loop in transformers_loop.py and evaluation.py
lightning/       the strategy

Patches:
    - `CrewMixin`: its import makes a default process group of this rank alone. Accelerate would make one of all ranks.
      During an evaluation and a micro-batch, it replaces methods of that one Trainer.
"""
