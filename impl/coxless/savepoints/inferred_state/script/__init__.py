"""Analyzes the source, bytecode and frames of the user's script. Check this package first when upgrading Python.

frame_variables.py  reads and writes the variables of a frame, and places.py names them
flow.py             the control flow graph of a code object, and liveness.py which variables it can still read
callers.py          how the script drives an iterator, and counting.py the `enumerate` around it
sites.py            tells apart several trainings in one script
constants.py, lengths.py              what the set-up has computed
timers.py           which variables hold the time
"""
