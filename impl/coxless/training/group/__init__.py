"""Abortable process groups and their collectives. A group lasts for one *epoch*: while its ranks stay the same.

Start with `epoch_group.py`.
"""
