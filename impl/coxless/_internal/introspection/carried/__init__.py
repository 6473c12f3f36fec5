"""Finds the state that a loop carries from one pass to the next in the script's own variables.

The rule: what the body reads before it has assigned it, it must not change. Both `DataParallel` and savepoints with
explicit state refuse a loop that breaks it, since they would neither save nor roll back such a variable.

rule.py      applies the rule to a running loop. Start here
reader.py    follows the body's source, with the objects that its names have when the loop begins
calls.py     what a call into a library does to its arguments
places.py    turns uses of variables and objects into reads and writes
accesses.py  the reads and writes that it has met, and which of them conflict
objects.py   the kinds of objects, and cheap marks of their contents
source.py    finds the syntax tree of a running loop, or of a function
"""
