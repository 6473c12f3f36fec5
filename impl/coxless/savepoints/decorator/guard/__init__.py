"""Makes torch's process groups abortable inside an `@coxless.elastic` function, so that a lost rank causes no hang.

Start with `groups.py`.

Patches:
    - The functions that make and destroy process groups, DDP's first broadcast, and two compiled collectives: a fault
      can abort them.
"""
