"""A rank's client of its launcher: writes savepoints into the launcher's buffers (slots), and reads them back.

client.py   the calls to the launcher. Start here
writer.py   copies a tree into a slot, and devices.py from a device
resumed.py  opens the slots of the savepoint to resume
last_weights.py  the savepoint of a script that has ended between two boundaries
sampler.py  the thread that samples the training thread
"""
