"""Finds the changes in large data, such as a list of a million samples, without Python code for each item.

`ShallowCopy` covers the entries of one container, and `Graph` all that its items reach. Nothing is sampled.
"""
