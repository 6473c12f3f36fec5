"""Inspects the running process: its stack, heap and bytecode. Analysis of the user's script is in `inference`.

frames.py     reads the call stack, and sampling.py that of another running thread
libraries.py  tells the user's code from a library's, and started.py which installed packages count as the user's
kinds.py      classifies a value by whether and how it can be saved
heap.py       finds objects by class, and wrappers.py the iterators around a tracked loop
bytecode.py   reads single instructions, for the fork server, the adapters and `DataParallel`
"""
