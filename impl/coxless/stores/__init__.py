"""Access to the key-value store that all ranks share, with a deadline on every call.

Each word has one meaning here:

    store        a `torch.distributed.Store`: the object through which a process reads and writes the shared keys
    clone        another store with the same keys, on a connection of its own
    connection   a clone for one thread, where every call has a deadline (`Connection`)
    server       the process that holds the keys of a TCPStore; its clients are the stores of the ranks
    address      the text that says where a store is, such as "host:port"
    kind         what the library has to know about all stores of one class, such as how to connect to one

Start with `connection.py`, which is what the protocol runs on, then `kinds.py`. `connect.py` gets a store from an
address, `torch_stores.py` holds what can be asked of any store. `tcp_store.py`, `local_stores.py` and `etcd/` are the
kinds. `objects.py`, `buckets.py`, `transfers.py` and `activity.py` are apart: object storage, for checkpoints.

These modules may import `coxless.errors` and `coxless.protocol`.
"""
