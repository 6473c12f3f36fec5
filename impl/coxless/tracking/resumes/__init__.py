"""Support for resuming: verifies the restored state, applies the user's edits, and helps the set-up code rerun.

check.py        gives each resume its verdict, and compares a step that runs again. Start here
fingerprint.py  what is recorded, and how two records differ
edits.py        applies what the user has edited; with groups.py, names.py and lambdas.py for three kinds
unplaced.py     names saved state for which the script has no place
copies.py       keeps the copy of a run from the original's files
job.py          `coxless.job_info`
files.py        makes the script's own `torch.save` atomic
"""
