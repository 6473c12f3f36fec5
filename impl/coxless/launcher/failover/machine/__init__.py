"""A launcher's decisions in the failover, as a state machine without I/O or a clock. `service.py` drives it.

    state.py     the phases, the state, and what follows from it
    messages.py  the events and the effects
    steps.py     `transition(state, event)`

The work is split into *tasks*, since each may block for long. A *round* of a task begins with `Due`, and goes on while
effects have outcomes. Its effects are about the term with which it began, although the voter may learn a later one.
"""
