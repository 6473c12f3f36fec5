"""Deterministic simulation of the whole library: many ranks in one process, with time and order set by a seed.

The real library code runs here. Its modules read the time, start threads and wait through the
modules `time`, `threading`, `os` and so on. `machine/` replaces these with simulated ones. `network/` has a TCPStore,
an etcd and a Gloo that live in the same world.

Start with `run.py`: it runs one seed. This folder may import the library, the model, and `validate`.
"""
