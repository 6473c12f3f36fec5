"""Trains a model that is sharded over the ranks of each host, by FSDP2, tensor parallelism or both.

A host is one *replica*, and its ranks are *siblings*. To the training machine a replica is one rank. Each sibling runs
a copy of the machine, and averages and transfers its own shard with the same shard of the other replicas, in a *lane*
(`hosts/lane.py`). A loop body has collectives among the siblings, so their machines must get the same events. They
therefore agree on each outcome that could differ between lanes, before the machine learns of it.

    layout.py    how the model is sharded, and which layouts are refused
    siblings.py  the agreement among the siblings, and their common end
    state.py     this rank's shards, as plain tensors
    weights.py   weights the ranks' gradients before FSDP averages them
    health.py    the eviction of a replica that hangs or is cut off
    saver.py     checkpoints with one folder for each shard, and the whole weights from those
    clipping.py  gradient clipping for parameters on several device meshes

`driver/shard_attempt.py` and `driver/shard_storage.py` use them.
"""
