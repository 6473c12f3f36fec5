"""Gray failures: a rank that is alive and reaches the store, but with which the others cannot train.

    links.py     the address at which the peers reach this rank, and the probe of theirs
    culprits.py  who has to go, as a pure function of the reports in the store
    monitor.py   publishes this rank's report, backs off, and keeps the quarantine

docs/explanation/sick-hosts.md explains it.
"""
