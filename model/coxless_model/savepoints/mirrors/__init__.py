"""The model for `coxless check mirrors`: a ring of machines, each with a copy of its predecessor's savepoint.

commits.py      a machine's steps while the job trains: it writes, copies and commits savepoints
recovery.py     its steps after a fault, until the ranks start again
planning.py     the recovery plan, from the machines' reports of what they hold
writes.py       checkpoints, including the last one when the job ends
rescue.py       what is kept if that last checkpoint fails
evidence.py     when a machine may announce a checkpoint, delete a copy, or exit with 0
waits.py        operations that hang, and their timeouts
system.py       the crew and the faults
properties.py   the properties M1 to M12 and L1, and the coverage targets of a search
state.py        the state, and the safety measures that a mutant may lack

A *boundary* is a point of the training loop where a savepoint may be taken, and a *part* is one rank's share of it.

Each machine has one rank, and a transfer lasts for any number of other steps. Besides the guarantees of
docs/guarantees.md, all votes are for one boundary (M5), no committed copy is torn (M6), a lost savepoint leads to a
whole checkpoint (M7), and a machine usually holds at most four parts (M8). All hold with two boundaries and these
faults:

    2 machines  2 losses, 1 replacement (the default) | 1 loss, 1 replacement, 1 left behind | 1 loss, 1 stop
                | 1 loss, 1 stall | 2 stops, 1 stall
    3 machines  1 loss, 1 replacement, 1 failed rank | 2 losses, 1 replacement | 1 left behind | 1 stall
                | 1 failed copy, 1 lost abort | 1 replacement, 1 stop
    4 machines  1 loss, 1 replacement

Each mutant violates a property. The model leaves out the loss of the store, cut links, damaged checkpoints, and how the
machines choose a boundary. It has no clock, so it does not say what fits `--grace`. The rescue after a failed last
checkpoint is one step, whose own writes do not fail. The further tries of that checkpoint are not modelled.
"""
