"""The standby: a fork server that has imported torch and coxless, so that a restart need not.

The standby is started with the very command line of a rank, and is held just before Python turns to the script.
A fork returns from there. So Python itself runs the script, and arguments, flags, `__main__`, tracebacks and
exit codes are those of any other start.

It preloads a fixed list of modules and those that the user names, as far as the ranks have imported them, and under the
environment variables that the ranks had then. If an import fails, or leaves what a fork cannot inherit, the job has no
standby, and the log says why.

keeper.py      the supervisor's side, and process.py its handle of the process. Start here
decisions.py   when it starts, which depends on the ranks' load.py, and why a restart is cold
startup.py     where each process begins, led there by hook.py. It takes its seed (seeding.py)
imports.py     the list, and the notes of a cold rank on it
server.py      the standby's loop. It imports (preload.py, resources.py) and forks
preamble.py    a fork's check of what its script does before those imports
"""

ROLE = "COXLESS_STANDBY"
"""The variable that tells a process what it is. The script does not see it."""
LONGEST_MESSAGE = 1 << 20
"""Bytes, between the supervisor and the standby."""
