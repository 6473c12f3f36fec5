"""Trace validation: checks that a recorded real run is one that the model allows.

A run with COXLESS_TRACE=FOLDER records one file for each process. `verdict.py` checks such a folder: start
there. Then read `search.py` (the loop), `order.py` (which line comes next?), `explain.py` (how does the model do what
a line tells?), `silent_actions.py` (what happened without a line?) and `alone.py` (is a line impossible in any order?).
`search_node.py` and `readers.py` hold the data that they share. `moves.py` prepares a job whose store has
moved. `savepoints/validate` checks the launchers.

This folder may import `recordings`, `store_check`, `conformance` and the model.

Crashes, operations in flight and wrong suspicions leave no line, and are inferred. The events of ranks that trained
must also be steps of the state machine of `DataParallel`, except in a crew of hosts. Each slot write, vote, mirror,
commit and resume in a launcher's journal must be one that the models of savepoints allow. A recording of 0.4.0 has no
journal, so only its crew is checked.
"""
