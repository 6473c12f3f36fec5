"""What the frames, the bytecode and the modules of a script tell. Check it first for a new version of Python.

frames.py       the stack, and the variables of a frame
flow.py         the control flow graph of a code object, and liveness.py which variables it can still read
libraries.py    whose code is the script's
callers.py      how the script drives an iterator, and counting.py the `enumerate` around it
sites.py        tells the trainings of a script apart
constants.py, lengths.py, inputs.py   what the set-up has computed, and what it reads from outside
restored.py     which attributes a `load_state_dict` restores
variables/      the variables that a loop carries
"""
