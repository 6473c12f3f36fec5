"""Implements `check_code` and `coxless hypothesis --code`: tests a user's code on simulated threads, clock and store.

Start with `search.py`, which looks for faults that make a run fail. `run.py` is one such run. `runner.py` repeats
a run that has needed an excuse, to test it. The docstring of `check_code` defines the properties.

A store call takes 1 ms. A crash comes before a store call, and runs no `except` or `finally`. A restart follows within
a minute. Fast polling makes a run slow, so in 19 of 20 runs a delay or a downtime ends after 2,000 thread switches.

`time`, `datetime.now`, `threading`, `queue`, `ThreadPoolExecutor`, `random` and `uuid` are simulated, also within other
libraries. Each process has its own `os.environ`, with `RANK` and `WORLD_SIZE`, and its own generators of numpy and
torch. It imports the user's modules anew, and small installed packages that call the store. Other libraries and the
variables of a closure are shared, and so is the run's working directory. Output and logs are dropped.
"""
