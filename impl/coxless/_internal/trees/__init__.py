"""Helpers for trees: nested containers of numbers and tensors, as `state_dict` methods return them.

mapping.py      maps and copies a tree
packing.py      takes a tree apart into JSON and tensors
subclasses.py   takes apart a tensor that keeps its numbers in other tensors
bits.py         the bytes of a tensor, and pieces.py how they are cut, hashed and compared
in_place.py     writes into a tensor that the script may hold
digests.py      a digest of weights on any device, and checksum.py one of a batch
generators.py   RNG states as text, and released_generators.py those of earlier releases
"""
