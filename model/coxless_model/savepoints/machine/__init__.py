"""The model for `coxless check savepoints`: how one machine's ranks and launcher write and commit savepoints.

A *slot* is a memory buffer for a savepoint, and a *boundary* is a point of the training loop where one may be taken.

ledger.py       the launcher's decisions, and the safety measures that a mutant may lack
system.py       the steps of the ranks, the launcher, the crew and the checkpoint writer, and the faults
properties.py   the properties P1 to P6 and L1, and the coverage targets of a search
state.py        the state, including the contents of the slots, which only the properties read

A rank may crash between any two steps. The properties hold within these bounds, with symmetry:

    ranks  boundaries  faults                                   checked                 states
    2      3           2 crashes, 1 failed vote, 1 store loss   P1 to P5, deadlock      915 844 (the default)
    3      3           1 crash                                  P1 to P5, deadlock      1 618 202
    2      3           1 crash, 1 slow checkpoint (`--stalls`)  the same, P6 and L1     29 664

Each mutant violates a property. The model leaves out the launcher's own death, a start from a checkpoint, and loops
that differ in length between ranks. Its replay does not run the launcher's threads and sockets.
"""
