"""The protocol in lockstep: the library takes the steps of a run of the model on a store, one operation at a time.

mapping.py             ties each step of the model to the library's step and its store operation. Start here
lockstep.py            drives the library's generators, and compares each step
crew_replica.py        the same through `coxless.join` and its `Crew`, with heartbeats on a virtual clock
moves.py               the generators and the library's gate on several stores, for the model `moving`
host.py                the launcher's side of that gate
explicit_examples.py   the runs that `coxless hypothesis` takes before its random ones
single_rank.py         what it compares besides: rare replies of the store (replies.py), and drawn calls (calls.py)
edge_cover.py          replays every transition of the model; fast_path_cover.py those of the fast path
"""
