"""The part behind `coxless run`. It starts the store and the ranks, restarts failed ranks, and marks dead processes.

Start with `supervisor.py`.
"""
