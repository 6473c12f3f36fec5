"""Simulates `coxless run` on a network of machines, for `coxless simulate --loop launchers` and `--loop savepoints`.

site.py       the jobs, their launchers, and the run. Start here
presets.py    how the two loops differ
sizes.py      simulates the timing of states of 40 to 400 GB
strikes.py    injects the faults
observer.py   checks the guarantees
promises.py   checks the stricter guarantees of a job with an external store
script.py     what a rank does, with the library's client and real savepoint memory
lan.py        machines, their names and their links
sockets.py    the module `socket` on these machines
stores.py     TCPStore's clients and servers
storage.py    the shared file system
system.py     the rest of the operating system

`--loop launchers` runs torchrun commands with `--savepoints`, with one rank and a tiny state on each machine. A seed
draws the flags. The observer checks that:

- no two parts of a job write checkpoints, or commit outside the replacement clause of docs/guarantees.md;
- no launcher that has trained writes in another job's store, or trains with its machines;
- a launcher that ends leaves its parts of the last savepoint on a disk or with another launcher;
- the job commits on all its machines within 120 s of the last fault. Only a job without a folder may wait instead,
  and only if half or more of its voters have ended unseen;
- after the SIGTERM that ends each run, a disk has the last commit, and the journals and terms are valid.

A fault of 1200 s or more is permanent. If faults leave only parts of a job's first checkpoints, the simulation deletes
them, as the job's error asks.

`--loop savepoints` has an outside store, and a script that runs to its end. All ranks must resume the bytes of the last
commit, and only a broken or cut-off machine may be left out. Every 25th seed has the times of 40 to 400 GB.
"""
