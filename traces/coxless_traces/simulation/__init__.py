"""Deterministic simulation of the whole library: many ranks in one process, with time and order set by a seed.

The real library code runs here. Its modules read the time, start threads and wait through the
modules `time`, `threading`, `os` and so on. `machine/` replaces these with simulated ones. `network/` has a TCPStore,
an etcd and a Gloo that live in the same world.

Start with `run.py`: it runs one seed. `generated/` runs scripts that Hypothesis writes.
This folder may import the library, the model, and `validate`.

An observer checks the guarantees from outside, along with deadlines and leaked threads. Tests compare the simulated
TCPStore, etcd and Gloo with the real ones.

Not simulated are `track`, object storage, GPUs, loader workers, the sockets between ranks, and a
crash inside a file write. A signal strikes only where a thread waits or reads the clock.
"""
