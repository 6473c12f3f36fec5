"""What savepoints cost on several machines: `python -m bench.recovery.mirrors`. The jobs are those of `savepoints`.

fetch.py   a slot goes from one process to another, beside Gloo
memory.py  the most that a machine holds, without a fault and through a loss
"""
