"""Checks the recorded logs (*journals*) of a job's `coxless run` processes against the models of savepoints.

lines.py      parses the lines of a journal
launcher.py   checks one launcher: each savepoint write, copy to another machine, vote, commit, resume and checkpoint
together.py   checks all launchers together: their votes, their recovery plans, and the job's end. Start here
"""
