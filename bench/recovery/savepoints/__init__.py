"""What the savepoints of a script cost: `python -m bench.recovery.savepoints`.

workloads.py  the sizes of the script
script.py     the script, unmodified or tracked. It times itself, and waits for orders between two steps
job.py        launches it, and gives the orders
figures.py    the measurements

Training time: the unmodified and the tracked job take turns, from after the first savepoint. The interval between
savepoints also runs in the other job's turn, so they take up to twice their usual share. glibc's trimming is off in
both, since it slows either job by chance. With inferred state, each epoch of 100 steps adds a search for loop
variables.

Pause: the plain copy goes into touched memory, and all ranks make it at once. The script keeps its gradients until the
next step, so a savepoint holds a third more than the state. The fingerprint of the next step is left out. After step 2
the ranks once compare checksums and ask for their slots. Beside a frozen base, the plain copy is of half the base, and
the bytes are the kernel's count for both launchers, so a mirrored byte counts at both ends.

Kill: the set-up is the script's own, up to `track`.
"""
