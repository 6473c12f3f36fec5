"""What a rank finds out about the others while it waits for them.

peers.py       who is suspected, who never came, who is missing
evictions.py   who is alive, and is not waited for any longer
stragglers.py  who is always late
"""

from coxless.runtime.peers.peers import Peers

__all__ = ["Peers"]
