"""Checks the journals of a job's launchers against the models of savepoints and mirrors.

lines.py      the lines of a journal
launcher.py   one launcher: each slot write, mirror, vote, commit, resume and checkpoint
together.py   all launchers: their votes, their plans, and the end. Start here
"""
