"""The launcher's side of savepoints. `coxless.launcher` starts the processes, and this package says when.

extension.py   what the supervisor calls. Start here
lifecycle/     the state machine of a job with savepoints
drivers/       the threads and the I/O for that state machine
rank_group.py  shows it the ranks' processes
seeds.py       the job's random seed before its first plan
sources.py     compares the sources of the launch with those of other machines
"""
