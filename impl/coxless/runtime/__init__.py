"""Runs the protocol on a real store: the `Crew` that `coxless.join` returns, heartbeats and failure detection.

Start with `crew/crew.py`, which training code uses. `driver.py` runs the protocol's generators on a real store, and
`fast_path.py` does almost every iteration. `housekeeping.py` is the thread that sends heartbeats. `moving.py` and
`permit_gate.py` matter only where the launchers can move the store.

An *advance* is one rank's move to the next iteration: it votes, waits at the barrier, and learns the decision.
*Founding* is the wait for all ranks before the first iteration. The *supervisor* is `coxless run`, which restarts
ranks.
"""
