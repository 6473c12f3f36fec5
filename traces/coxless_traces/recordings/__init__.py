"""Reads what a run recorded with COXLESS_TRACE=FOLDER.

`files.py` reads the lines, `runs.py` tells the runs in a folder apart, and `clocks.py` puts several machines on one
time axis. `ranks.py` understands the lines of the ranks, `supervisors.py` those of their supervisors. Both report every
line that is flawed. `compression.py` opens compressed files, and `missing.py` finds the processes without a file.
`savepoints.py` reads the lines about savepoints, which only a launcher writes, and `launchers.py` joins those of
the machines of one job.

This folder may import the library, the model, and the translation between the two.
"""
