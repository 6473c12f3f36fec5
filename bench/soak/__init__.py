"""A long training run whose ranks, store and connections are killed, stopped and cut.

Start it with `python -m bench.soak --minutes 30 --seed 7`.

Four ranks train on `DataParallel`. Their logs must satisfy S1 to S9 and L1 to L3, and the final weights must equal
those of a single process. A fault waits where coxless promises nothing: a kill needs another rank that trains, and a
store loss needs all four. `savepoints/` soaks a DDP script with `coxless.track`.

Cut links between ranks, etcd, crews of hosts and disk faults are simulated, but not soaked.
"""
