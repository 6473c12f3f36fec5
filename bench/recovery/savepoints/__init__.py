"""What the savepoints of a script without the decorator cost: `python -m bench.recovery.savepoints`.

workloads.py  the sizes of the script
script.py     the script, with and without `coxless.track`. It times itself, and waits for orders between two steps
job.py        launches it, and gives the orders
figures.py    the measurements
"""
