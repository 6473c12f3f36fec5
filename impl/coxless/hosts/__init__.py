"""Two-level coordination for large jobs: one rank represents each host, which keeps the load on the store low.

    with coxless.hosts.join("10.0.0.1:29400", host=3, hosts=512, run_id="job-17") as crew:
        trainer = DataParallel(crew, model, optimizer)

A crew is a set of processes that agree on each iteration. The ranks of a host are a crew of their own, on a store of
that host. Local rank 0, the leader, is also a member of the crew of hosts, in which each host counts as one rank.
`steps.py` says how the two crews advance together, `crew.py` carries that out, and `decision.py` encodes what the
leader tells its host's other ranks. For a sharded model, `lane.py` presents the ranks with the same local rank as a
crew. docs/guarantees.md has the guarantees. `coxless status` shows hosts as ranks, and `stall_timeout` is not
supported.
"""

from coxless.hosts.crew import CrewOfHosts
from coxless.hosts.joining import join, join_from_env

__all__ = ["CrewOfHosts", "join", "join_from_env"]
