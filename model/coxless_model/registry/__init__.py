"""Looks up each model by name, behind the common interface `Entry` that the commands use.

entry.py        the interface
protocols.py    the store protocols, and the small models
jobs.py         savepoints, mirrors and failover
guards.py       what their mutants lack
lookup.py       the list of all entries, and how a name or a system finds its own
causes.py       why a run fails: where it leaves the sound model

The lockstep drivers import the library, so `coxless_traces.conformance.drivers` has them, by the same names.
"""
