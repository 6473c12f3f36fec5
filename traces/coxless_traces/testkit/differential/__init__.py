"""Differential testing: checks that a job with an injected fault gives the fault-free result, or fails loudly.

runs.py        runs the job, undisturbed and with each fault
points.py      the names of points, and which of them are tried
probe.py       in a rank: notes the points that it passes, or strikes at one
comparison.py  how two runs differ in their files
values.py      how two values differ
report.py      what a test that fails says
"""
