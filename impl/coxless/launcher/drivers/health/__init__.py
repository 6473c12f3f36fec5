"""Detects a rank that hangs, is slow, or whose DDP replica has diverged. Only `--exact` acts on a finding.

stalls.py       which rank the others wait for when the job stands still
stragglers.py   which rank they wait for in each step
replicas.py     which replica of a DDP is the odd one
sensors.py      reads what each rank's sampler writes
monitor.py      the first launcher examines all ranks every few seconds
comparison.py   the launchers compare the replicas at each savepoint
network.py      the calls between the launchers for these two
board.py        the present findings, for the log, the metrics and `coxless status`

The first three do no I/O, and read no clock.
"""
