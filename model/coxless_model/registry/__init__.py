"""Looks up each model by name, behind the common interface `Entry` that the commands use.

entry.py        the interface
protocols.py    the entries of the library's protocol, the naive one, and the small models
jobs.py         the entries of the savepoints, mirrors and failover models
guards.py       the safety measure that each of their mutants lacks
lookup.py       the list of all entries, and the lookup by name or by system
causes.py       explains a mutant's failure by the step at which it departs from the correct model

The lockstep drivers import the library, so `coxless_traces.conformance.drivers` has them, by the same names.
"""
