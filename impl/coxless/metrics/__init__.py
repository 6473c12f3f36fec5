"""Prometheus metrics of a job: counts of its events, and the speed of each rank.

    catalogue.py    every metric, and which event adds to it
    counts.py       the numbers of this process
    pace.py         how long a rank takes for an iteration, and how long it waits for the others
    sharing.py      the ranks of `coxless run` leave their numbers in a folder, and the supervisor adds them up
    collector.py    the numbers as prometheus_client wants them: the extra `metrics`
    serving.py      the page that Prometheus reads

Start with `catalogue.py`. `coxless run --metrics-port` serves the numbers of all its ranks. A rank that was started in
another way serves its own:

    coxless.metrics.serve(9400 + local_rank)

These modules know nothing of the protocol, and `coxless.runtime` may import them.
"""

from coxless.metrics.serving import serve

__all__ = ["serve"]
