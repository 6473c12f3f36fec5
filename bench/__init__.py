"""Benchmarks and the soak. They measure and do not judge, so they are not part of the tests.

`make bench` and `make bench-model` run them; `bench/results/` holds the last results.
"""

from coxless.launcher.torch_environment import quiet_torch

quiet_torch()  # before torch is imported: a timed-out wait would log, and look names up for it
