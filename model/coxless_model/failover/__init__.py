"""The model for `coxless check failover`: how machines elect a new host for the store, without splitting the job.

The election uses Paxos, and chooses a *term*: the store's host and the machines that use it. MIN is the least number of
machines, as in `--nnodes MIN:MAX`.

state.py        terms, acceptors, the network, and the safety measures that a mutant may lack
elections.py    which term a machine proposes, and the quorums
ballots.py      the steps of Paxos, with the checkpoint folder as an acceptor
system.py       commits, checkpoints and faults
properties.py   the properties F1 to F4, and the coverage targets of a search

Each search covers every MIN, with and without a checkpoint folder or a voting spare. A cut is that of one link, or any
partition, and may heal at any step. Besides F1 and F2 of docs/guarantees.md, each term is chosen once (F3), and the job
is not stuck (F4). F4 exempts only states in which the missing machines might be training: a cut link, a lost quorum
without a folder, and a lost quorum for which no new machine has come. All hold within these bounds:

    machines  ballots  faults
    2         3        1 cut or 1 frozen machine, and 1 replacement or spare
    2         3        1 loss, 1 drain, 1 replacement or spare
    2         2        1 cut, 1 loss, 1 replacement or spare
    3         2        1 cut and 1 replacement or spare; or 2 drains
    3         3        1 frozen machine; or 2 losses
    4         2        1 loss

A side that goes on without a quorum *forces* its term, which may fork the job. Each forced term draws a random number,
which its successors keep, so all machines still agree on which term is later. Such forks lie beyond the bounds above,
so tests/conformance/failover/test_forced_terms.py searches all states from the first steps of some.

Each mutant violates a property. A move of the store takes two ballots, so only random runs cover repeated moves. The
model has no clock, and does not show that competing ballots end. It leaves out how a newcomer finds the job, other
jobs, and jobs that have not trained yet: `coxless simulate --loop launchers` covers those.
"""
