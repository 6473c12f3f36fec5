"""The specification: the protocols, the faults that can happen, and the properties that must hold.

Start with `hardened.py`, the steps of the library's protocol in the order of docs/protocol.md.
`environment.py` adds the faults and builds a system for the checker. `properties.py` has the properties. May import
`coxless_model.checker`.
"""
