"""`coxless.track`: the state and the loops of a plain script.

state.py        `track`, and the object that it returns
hooks.py        what is watched in torch during an entry
iterators.py    what the script's `for` statements get, and callers.py how the script drives it
loops.py        the loops that are active, and position.py how a later entry finds them again
engine.py       what they need of whoever takes their savepoints
savepoints.py   does so in an elastic function; steady.py spares the votes what has not changed
feeds.py        a tracked loader and its open passes
parts/          the tracked objects by kind
"""

from coxless.training.elastic.tracked.state import State, track

__all__ = ["State", "track"]
