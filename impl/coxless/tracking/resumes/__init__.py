"""What surrounds a resume: its check, and the set-up that runs again.

check.py        records the first step after each savepoint, and compares it after a fault. Start here
fingerprint.py  what is recorded, and how two records differ
restored.py     whether `load_state_dict` has restored all that it uses
set_up.py       what the set-up has made differently this time: hyperparameters and folders
sites.py        which of a script's trainings a savepoint is of
job.py          `coxless.job_info`
files.py        the script's own checkpoints: atomic saves, and deletions that run again
"""
