"""The specification: the protocols, the faults that can happen, and the properties that must hold.

Start with `hardened.py`, the steps of the library's protocol in the order of docs/protocol.md. `environment.py` adds
the faults and builds a system for the checker. `properties.py` has the properties. May import `coxless_model.checker`.

The terms of the protocol:

- A *member*, or *incarnation*, is one process of a rank. A *joiner* is a process that waits to take part.
- The *register* is the store key with the latest decision, a *record*. *Founding* decides the first iteration.
- An *epoch* is a run of iterations with one membership list.
- A process *signs* by appending its name and its vote, the *flag*, to the barrier's `arrived` key.
- *Attention* is a bit in the register that forces the slow path. There a process *closes* the barrier: it decides the
  next iteration from the signatures.
- The *patience* is how long a process waits before it looks for missing members.

The terms of the model:

- A *move* is one store operation of a process, together with the process's state after the reply.
- A *guard* is one named safety measure of the protocol, and a *mutant* is the protocol without one.
- A *variant* is a user's function that changes one step of the protocol.
- A *budget* is the number of faults of one kind that may still happen in a run.
- The *ghost* is the history of a run, which only the properties read.
"""
