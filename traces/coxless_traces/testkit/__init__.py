"""A pytest plug-in to test your training loop under faults, and helpers that run ranks for tests and benchmarks.

    plugin.py         the fixtures
    faults.py         the faults to inject, and where: `kill_at("arrive@40")`
    crew.py           runs a crew of real processes to its end
    machines.py       gives these processes their stores and environment variables
    rank.py           what each of these processes does
    savepoints.py     keeps the savepoints of a job, as its launcher would
    differential/     a fault at every point in turn, compared with the undisturbed run
    gpu/              a fake GPU, and a backend that fails as NCCL does
    store_process.py  the store of a crew
    fork_server.py    forks test processes, so that they start in milliseconds
    proxy.py          cuts connections to a store
    local_etcd.py     a local etcd cluster

It may import the library, but not the model. This file and `plugin.py` import neither torch nor coxless: every run of
pytest loads them.
"""

from coxless_traces.testkit.faults import (
    Compared,
    CrewFailed,
    Ended,
    Fault,
    RunCrew,
    RunDifferential,
    RunTorchrun,
    cut_at,
    freeze_at,
    kill_at,
    lose_store_at,
    reached,
)

__all__ = [
    "Compared",
    "CrewFailed",
    "Ended",
    "Fault",
    "RunCrew",
    "RunDifferential",
    "RunTorchrun",
    "cut_at",
    "freeze_at",
    "kill_at",
    "lose_store_at",
    "reached",
]
