"""What `coxless.elastic` costs: `python -m bench.elastic`.

workloads.py  the scripts, each with and without coxless
pacing.py     lets two jobs make their steps in turns
reentries.py  the time of a re-entry, and what a process holds after many
"""
