"""Implements `coxless status`, which reports what a job's ranks (its crew) are doing by reading only its store.

    source.py        reads the store, with a time limit, and never writes
    look.py          what one look finds there
    observation.py   what several looks say together, by the clock of whoever looks
    report.py        the answers: who takes part, what is waited for and why
    causes.py        what the ranks have reported of links, evictions and mounts
    diagnosis.py     the words for it, and what to do next
    savepoints.py    the answers for a job with savepoints, whose crew is only its launchers
    key_listing.py   each key with its meaning, for `--keys`
    screen.py        the report as text
    command.py       `coxless status` itself

Start with `report.py`. Of the launcher it imports only the keys of the nodes.
"""
