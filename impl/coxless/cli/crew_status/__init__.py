"""Implements `coxless status`, which reports what a job's ranks (its crew) are doing by reading only its store.

    source.py        reads the store, with a time limit, and never writes
    look.py          one snapshot of the store
    observation.py   combines several snapshots, timed by the local clock
    report.py        works out which ranks take part, and what they wait for
    causes.py        what the ranks have reported of links, evictions and mounts
    diagnosis.py     explains the findings, and says what to do next
    savepoints.py    the report on a job with savepoints, whose crew is only its launchers
    key_listing.py   each key with its meaning, for `--keys`
    screen.py        the report as text
    command.py       `coxless status` itself

Start with `report.py`. Of the launcher it imports only the keys of the nodes.
"""
