"""Simulates whole launchers on a network of machines, for `--loop launchers` and `--loop savepoints`.

site.py       the jobs, their launchers, and the run. Start here
presets.py    how the two loops differ, and sizes.py states of 40 to 400 GB
strikes.py    the faults
observer.py   what is checked, and promises.py its stricter rules with an outside store
script.py     what a rank does, with the library's client and real slots
lan.py        machines, names and links, and sockets.py the module `socket` on them
stores.py     TCPStore's clients and servers
storage.py    the shared file system, and system.py the rest of the operating system
"""
