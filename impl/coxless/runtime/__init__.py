"""The runtime below a training loop: the crew (the job's live ranks), protocol driver, heartbeats, failure detector.

Start with `crew/crew.py`, which training code uses. `driver.py` runs the protocol's generators on a real store, and
`fast_path.py` does almost every iteration. `housekeeping.py` is the thread that sends heartbeats.
"""
