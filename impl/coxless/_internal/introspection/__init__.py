"""Inspects the running process.

frames.py     reads the call stack
heap.py       finds objects by class
bytecode.py   reads single instructions, for the fork server, the adapters and `DataParallel`
packages.py   tells libraries from the script
carried/      finds the variables that a loop carries from step to step
"""
