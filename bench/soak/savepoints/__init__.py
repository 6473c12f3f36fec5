"""The soak of savepoints: a script with `coxless.track` under `coxless run`.

script.py  the training
job.py     launches it, follows its progress, and does one fault to it
run.py     chooses the faults and their moments, and makes the table
checks.py  compares the script's log with the unmodified script's, and with the launcher's events
"""
