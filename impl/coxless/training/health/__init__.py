"""Gray failures: a rank that is alive and reaches the store, but with which the others cannot train.

    links.py       the probe of a link, and the listener that answers it
    link_watch.py  whom this rank cannot reach, and since when
    evidence.py    the reports and evictions in the store
    verdict.py     what a rank does after a failed attempt, as pure functions
    quarantine.py  the time that a culprit stays out
    monitor.py     the driver of these
    keep_alive.py  tells the watchdogs that a transfer makes progress
    lookout.py     asks the store while the training thread is stuck in a wait for its GPU

docs/reference/running.md explains it.
"""
