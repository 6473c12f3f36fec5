"""Detects and handles gray failures: a rank is alive and reaches the store, but the others cannot train with it.

    link_watch.py  probes which peers this rank cannot reach, and since when
    evidence.py    the reports and evictions in the store
    verdict.py     what a rank does after a failed step, as pure functions
    quarantine.py  how long a faulty rank stays out
    monitor.py     gathers the evidence, and does what verdict.py says
    keep_alive.py  tells the hang detectors that a state transfer makes progress
    waits.py       when a wait in a collective polls the store, and the warning about a long wait
    lookout.py     polls the store while the training thread is stuck in a wait for its GPU

By default, a rank is evicted after 5 s of a link that lets no connection through, and after 15 s of one that flaps or
loses large packets, or of collectives that keep failing. It is then quarantined: it rejoins when its probes pass and a
delay is over, of 1 s at first and doubling up to 5 minutes. A rank whose loop hangs is logged after 30 s, and evicted
after the collective timeout. If fewer than `min_ranks` would remain, the ranks retry, and then save and end with
AttemptsFailedError. These times scale with `heartbeat_timeout`, the first quarantine and the longest back-off with
`heartbeat_interval`.

A rank probes the others when a collective has waited for 2 s, and from the second failed attempt on. Where probes fail
although the process group works, as behind some firewalls, they are not used. Each rank publishes whom it cannot reach
and which errors arose on it, and `runtime/peers/culprits.py` chooses the ranks that evict themselves.

If all other ranks die during a quarantine, the rank's old state counts as a checkpoint does. If the job ends meanwhile,
the rank ends as one that is restarted too late: with 0, or with UnfinishedJobError if it is rank 0.
"""
