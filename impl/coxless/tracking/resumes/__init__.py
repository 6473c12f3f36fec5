"""What surrounds a resume: its check, and the set-up that runs again.

check.py        records the first step after each savepoint, and compares it after a fault. Start here
fingerprint.py  what is recorded, and how two records differ
set_up.py       what the set-up has made differently this time: hyperparameters and folders
job.py          `coxless.job_info`
files.py        makes the script's own `torch.save` atomic
deletions.py    lets a repeated step delete a file again
"""
