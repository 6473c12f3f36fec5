"""Names the rank that hangs, is slow, or has a replica that differs. Only `--exact` acts on a finding.

records.py      what is measured of a rank, and what is found
stalls.py       which rank the others wait for when the job stands still
stragglers.py   which rank they wait for in each step
replicas.py     which replica of a DDP is the odd one
sampler.py      the thread in each rank that samples the training thread
sensors.py      the launcher's side of that
monitor.py      the first launcher examines all ranks every few seconds
comparison.py   the launchers compare the replicas at each savepoint
network.py      the calls between the launchers for these two
board.py        the present findings, for the log, the metrics and `coxless status`

The first four do no I/O, and read no clock.
"""
