"""Conformance tests: the library is run in lockstep with a model, and must behave as the model does.

*Lockstep* means that the library takes each step that the model takes, and the two are compared after every step.

Start with `library.py`, which users' tests call, and then `protocol/`. Each model has a folder, and those of
savepoints are in `savepoints/conformance`:

    protocol/       the protocol that ranks run
    processes/      a scenario of that protocol on real processes
    naive/          the naive design, whose failures are replayed on a real store
    data_parallel/  the state machine of `DataParallel`
    failover/       the election of a new host for the store

These serve several models:

    library.py      `Library`: replays a scenario or a trace, or runs Hypothesis, on a store
    drivers.py      the lockstep driver of each model in the registry
    targets.py      the stores on which a replay can run
    job_runs.py     lockstep runs of `savepoints`, `mirrors` and `failover`
    network.py      calls between launchers without sockets, and scratch.py the folder of a run
    random/         the library beside the random search of `coxless fuzz`
"""
