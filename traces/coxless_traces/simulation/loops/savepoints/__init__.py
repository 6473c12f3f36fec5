"""The world of `--loop savepoints`: a job on several machines, whose launchers mirror the savepoints of its ranks.

cluster.py    the machines, and the run. Start here
script.py     what a rank does, with the library's client and real slots
strikes.py    the faults
sizes.py      states of 40 to 400 GB, with their mirrors and uploads
promises.py   what is checked
sockets.py    TCP and Unix sockets, and system.py the rest of the operating system
"""
