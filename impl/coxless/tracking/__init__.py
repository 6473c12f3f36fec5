"""`coxless.track` in an ordinary script, on savepoints that outlive its process.

track.py        the public function. Start here
engine.py       what a savepoint holds, and when each part is restored
tensors.py      parameters, buffers and optimizer state
gradients.py    which gradients are state
ddp.py          the script's DistributedDataParallel instances
timeouts.py     `--collective-timeout` on stock process groups
process.py      tells the launcher how the script ends
resizing/       resumes with another number of ranks

The loops, loaders and loop variables are those of `training.elastic`.
"""
