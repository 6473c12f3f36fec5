"""Implements `coxless doctor`, which runs a short trial job on the hosts and says what to fix.

    command.py      the command line
    examination.py  the checks in their order, on one host
    findings.py     turns the results of all hosts into findings, as pure functions
    board.py        exchanges results between the hosts through the store, apart from any job's keys
    store.py        the check of the store
    folder.py       the check of the checkpoint folder
    ranks.py        starts and watches the ranks of this host
    drill.py        the program of such a rank: collectives, then a training in which one rank is killed

Every host judges the same facts, so all print the same lines and end with the same exit code.
"""
