"""Access to the key-value store that all ranks share, with a deadline on every call.

Each word has one meaning here:

    store        a `torch.distributed.Store`: the object through which a process reads and writes the shared keys
    clone        another store with the same keys, on a connection of its own
    connection   a clone for one thread, where every call has a deadline (`Connection`)
    server       the process that holds the keys of a TCPStore; its clients are the stores of the ranks
    address      the text that says where a store is, such as "host:port"
    kind         an adapter for all stores of one class (`StoreKind`), which knows, say, how to connect to one

Start with `connection.py`, which is what the protocol runs on, then `kinds.py`. `connect.py` gets a store from an
address, `torch_stores.py` has the operations on any store. `tcp_store.py`, `local_stores.py` and `etcd/` are the
kinds.

`kinds.py` states the contract that every store keeps. The two stores with a server differ as follows. The tests are in
tests/impl/stores.

- A barrier is one command of a TCPStore, if torch has it. In etcd it is one transaction and a watch.
  `test_the_barrier_lets_all_through_when_the_last_has_come`
- TCPStore's `set` returns when it is sent, and EtcdStore's when a quorum has it.
  `test_set_has_no_reply_and_so_succeeds_on_a_dead_server`
- If the server hangs, a watchdog shuts the TCPStore's socket down. Calls to etcd time out by themselves.
  `test_only_shutting_its_socket_down_frees_a_client_of_a_stopped_server`,
  `test_with_all_members_stopped_every_call_ends_in_time`
- If a TCPStore's reply is lost, the protocol recovers. EtcdStore retries the write, which is applied once.
  `test_add_counts_once`
- A TCPStore's server restarts empty. etcd continues with a quorum.
  `test_a_client_never_reconnects_but_its_clone_reaches_the_new_and_empty_server`, `test_kill_9_of_the_leader`
- A TCPStore takes values of up to 8 MiB, and etcd requests of up to 1.5 MiB.
  `test_a_value_that_is_too_large_is_one_clear_error_and_the_store_goes_on`

These modules may import `coxless.errors` and `coxless.protocol`.
"""
