"""The protocol in lockstep: the library takes the steps of a run of the model on a store, one operation at a time.

mapping.py             ties each step of the model to the library's step and its store operation. Start here
lockstep.py            drives the library's generators, and compares each step
crew_replica.py        the same through `coxless.join` and its `Crew`, with heartbeats on a virtual clock
explicit_examples.py   the runs that `coxless hypothesis` takes before its random ones
inputs.py, replies.py  what it compares besides: malformed texts against readers.py, and rare replies of the store
edge_cover.py          replays every transition of the model; fast_path_cover.py those of the fast path
"""
