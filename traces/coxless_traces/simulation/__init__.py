"""The whole library in a simulated world: many ranks in one process, on a clock and in an order that a seed decides.

Nothing of the library is written a second time here. Its modules read the time, start threads and wait through the
modules `time`, `threading`, `os` and so on. `machine/` puts other objects in their place. `network/` has a TCPStore, an
etcd and a Gloo that live in the same world.

Start with `run.py`: it runs one seed. This folder may import the library, the model, and `validate`.
"""
