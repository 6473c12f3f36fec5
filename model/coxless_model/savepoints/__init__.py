"""The model for `coxless check savepoints`: one machine's ranks, savepoint buffers (slots) and launcher.

ledger.py       the launcher's decisions, and the guards that a mutant may lack
system.py       the steps of the ranks, the launcher, the crew and the checkpoint writer, and the faults
properties.py   P1 to P6, L1, and the situations that a search has to reach
state.py        the state, with the contents of the slots as a ghost
mirrors/        the model of several machines
"""
