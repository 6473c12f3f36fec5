"""Supports the resume from a savepoint: verifies the restored state, and applies the user's edits to the script.

check.py        decides whether a resume was exact, by comparing a step that runs again. Start here
fingerprint.py  what is recorded, and how two records differ
numbers.py      compares the numbers that the script computes between two loops
edits.py        applies what the user has edited; with groups.py, names.py and lambdas.py for three kinds
unplaced.py     reports saved state that matches nothing in the script, as after a renaming
copies.py       keeps a copied run from overwriting the original's files
decorated.py    finds the trainings in a checkpoint of `@coxless.elastic`, which earlier releases had
job.py          `coxless.job_info`
files.py        makes the script's own `torch.save` atomic
"""
