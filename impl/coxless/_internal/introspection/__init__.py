"""Inspects the running process: its stack, heap and bytecode. Analysis of the user's script is in `inference`.

frames.py     the stack, and sampling.py that of another thread
libraries.py  whose code is the script's, and started.py which installed packages are
kinds.py      what kind of thing a value is
heap.py       finds objects by class, and wrappers.py the iterators around a tracked loop
bytecode.py   single instructions, for the standby, the adapters and `DataParallel`
"""
