"""Tools for property tests of the protocol: the exports of `coxless_model`, and the core of the random searches.

protocol_machine.py `ProtocolMachine`: events as Hypothesis rules, guarantees as invariants
machine_base.py     its base class: strategies, replay on the library, the report of a failure
event_run.py        turns its events into steps of the model
event_search.py     runs it for `coxless hypothesis`
drawn_jobs.py       draws a job's size and faults, for the same command
model.py            `Model`: a job's size, faults and properties, and its exhaustive search
snapshot.py         the view of a state that a user's property gets
variants.py         lets a user's function change a protocol step
scenario.py         `Scenario`: a run that the user scripts
scheduler.py        turns one `advance` of a scenario into steps
strategies.py       random scenarios for `@given`
run.py              executes one run step by step, and checks the properties
walk.py             schedules a random run for `hypothesis_machine.py`
shrink.py           shortens a failing run by delta debugging
reach.py            coverage statistics of the runs
counterexamples.py  saves a failure as a trace, and reports it
"""
