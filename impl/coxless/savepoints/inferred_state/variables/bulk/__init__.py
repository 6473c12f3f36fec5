"""Finds what a training loop has changed in large data, such as a million samples, without a Python loop over it.

`ShallowCopy` covers the entries of one container, and `Graph` all that its items reach. Nothing is sampled, since
a sample would miss a single changed label.

The time grows with the number of mutable objects, and with the bytes of tensors and arrays. Dictionaries cost more than
lists. The baseline needs about 20 bytes for each object, and keeps alive the objects that the rows held at the start.
If the loop shuffles or removes rows, a savepoint holds only their indices.
"""
