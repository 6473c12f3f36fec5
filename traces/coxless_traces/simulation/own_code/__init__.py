"""Implements `check_code` and `coxless hypothesis --code`: tests a user's code on simulated threads, clock and store.

Start with `search.py`, which looks for faults that make a run fail. `run.py` is one such run.

A run fails if it violates one of these properties:

- Agreement: two ranks yield different participants for one iteration. Or a rank enters n+1 before a live participant
  has entered n, and no delay can have made a timeout expire. Without a list, all ranks are participants.
- No iteration is skipped: a rank enters n+1, and nobody has entered n.
- No rank repeats or goes back. After a restart, it may enter its last iteration again.
- Progress: after the last fault, a live rank times out, or enters no iteration for 15 minutes or 50,000 thread switches
  for each rank.
- No exception. A rank may give up after a long delay or after missing the end of the job, but not with an error such as
  `AssertionError` or `KeyError`.

A store call takes 1 ms. A crash comes before a store call, and runs no `except` or `finally`. A restart follows within
a minute. Fast polling makes a run slow, so in 19 of 20 runs a delay or a downtime ends after 2,000 thread switches.

`time`, `datetime.now`, `threading`, `queue`, `ThreadPoolExecutor`, `random` and `uuid` are simulated, also within other
libraries. Each process has its own `os.environ`, with `RANK` and `WORLD_SIZE`, and its own generators of numpy and
torch. Installed libraries, files and the variables of a closure are shared. Output and logs are dropped.
"""
