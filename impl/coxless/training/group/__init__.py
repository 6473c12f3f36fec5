"""Abortable process groups and their collectives. A group lasts for one *epoch*: until ranks change or a step fails.

Start with `epoch_group/`.
"""
