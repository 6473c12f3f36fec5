"""Differential testing: checks that a job with an injected fault gives the fault-free result, or fails loudly.

runs.py        runs the job, undisturbed and with each fault
points.py      names the points at which a fault can be injected, and chooses among them
probe.py       in a rank: records the points that it passes, or injects a fault at one
comparison.py  how two runs differ in their files
values.py      how two values differ
report.py      writes the message of a failed test
"""
