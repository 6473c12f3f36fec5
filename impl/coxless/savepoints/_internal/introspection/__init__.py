"""Inspects the script's process. The analysis of its source is in `inferred_state`.

libraries.py  tells the user's code from a library's, and started.py which installed packages count as the user's
kinds.py      classifies a value by whether and how it can be saved
wrappers.py   the iterators around a tracked loop
first_use.py  notices the first use of a model
sampling.py   the stack of another running thread
"""
