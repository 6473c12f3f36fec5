"""Checks that the store itself behaved consistently in a recorded run.

For each key, some order of all operations has to explain every reply. If none does, the store is at fault,
and the ranks are not judged. Start with `history.py`. `register.py` checks the key that holds the crew's decision,
`keys.py` checks the other keys, and `operations.py` reads the recordings.

This folder may import `recordings` and the library's protocol.
"""
