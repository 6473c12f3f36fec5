"""The world of `--loop launchers`: whole launchers of torchrun lines, which find each other and move their store.

site.py       the jobs, their launchers, and the run. Start here
strikes.py    the faults
observer.py   what is checked
script.py     what a rank does
lan.py        machines, names and links, and sockets.py the module `socket` on them
stores.py     TCPStore's clients and servers
storage.py    the shared file system
"""
