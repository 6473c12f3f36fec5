"""Tools for property tests of the protocol: the exports of `coxless_model`, and the core of the random searches.

protocol_machine.py `ProtocolMachine`: events as Hypothesis rules, guarantees as invariants
machine_base.py     its plumbing: strategies, the library, the report of a failure
event_run.py        turns its events into steps
model.py            `Model`: bounds, faults, properties and variants; its exhaustive search
snapshot.py         what a user's property sees of a state
variants.py         a user's variant of a protocol step
scenario.py         `Scenario`: a run in the user's words
job_*.py            the same for a job with savepoints, and the elections of its scenarios
scheduler.py        turns one `advance` of a scenario into steps
strategies.py       scenarios for `@given`
run.py              one run, step by step, until it fails
walk.py             schedules a random run for the deep search, `hypothesis_machine.py`
shrink.py           delta debugging of a run that fails
reach.py            what the runs have reached
counterexamples.py  saves a failure as a trace, and reports it
"""
