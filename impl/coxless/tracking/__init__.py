"""The one engine under existing scripts, on savepoints that outlive their process.

track.py        `coxless.track`, for a script's own loops. Start here
marked.py       the same for the loop of a framework, or of a library with `coxless.savepoint`
session.py      what both need of the launcher
engine.py       what a savepoint holds, and when each part is restored
tensors.py      parameters, buffers and optimizer state
gradients.py    whether gradients are being accumulated
ddp.py          the script's DistributedDataParallel instances
checks.py       warnings of datasets that differ between the ranks, and of NaN weights
timeouts.py     `--collective-timeout` on stock process groups
signals.py      SIGTERM, and the script's own handlers
process.py      tells the launcher how the script ends
resumes/        checks a resume, and helps the set-up that runs again
resizing/       resumes with another number of ranks
reentry/        `@coxless.elastic`

The loops, loaders and loop variables are those of `training.elastic`.
"""
