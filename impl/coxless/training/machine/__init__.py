"""The decisions of a `DataParallel` rank, from joining to the end of its script, as a pure state machine.

    state.py       the phases, the state and the events
    rendezvous.py  what the participants conclude from each other's `Status`
    overwrite.py   whether a rank receives a state in place
    restore.py     how a rank goes on when nobody holds the state
    steps.py       `transition(state, event)`

A phase names the one effect that is due. `coxless.training.driver` performs it, and reports the outcome as an event.
`coxless check training` searches the same function. CONTRIBUTING.md explains it.
"""
