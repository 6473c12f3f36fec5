"""Trains a model that is sharded over the ranks of each host, by FSDP2, tensor parallelism or both.

A host is one *replica*, and the code calls its ranks *siblings*. The training state machine counts a replica as one
rank. Each rank runs its own copy of that state machine. It averages and transfers its shard with the ranks that have
the same local rank in the other replicas, its *lane* (`hosts/lane.py`). A loop body has collectives within the replica,
so the state machines of all its ranks must get the same events. These ranks therefore agree on each outcome that could
differ between shards, before their state machines learn of it.

    replica.py       implements `driver/replica.py`, the one interface through which the driver uses this package
    layout.py        how the model is sharded, and which layouts are refused
    siblings.py      collectives within a replica, by which its ranks agree on failures and exit together
    state.py         this rank's shards, as plain tensors
    buffers.py       makes the model's buffers equal within a replica
    scaling.py       scales each rank's gradients by its share of the batch, before FSDP averages them
    replica_step.py  the weight, metric and reports of a whole replica
    health.py        the eviction of a replica that hangs or is cut off
    checkpoints.py   checkpoints with one folder for each shard; saver.py writes them, and storage.py resumes
    clipping.py      gradient clipping for parameters on several device meshes
"""
