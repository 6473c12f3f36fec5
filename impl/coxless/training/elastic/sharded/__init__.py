"""FSDP2 under `coxless.elastic`: a replica is the ranks of a host, and each of them holds one shard of it.

This file imports nothing, so that `shards.py` also serves a flat crew.
"""
