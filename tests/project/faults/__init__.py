"""Faults in the library, each with the tests that notice it.

A test suite that passes says little until it is known which faults it would notice. So `catalogue/` lists faults
of the protocol, the runtime, the store's moves and the generated loops: a place in the source, the code that replaces
it, and the tests that fail with it.
`fault.py` defines a fault. `python -m tests.project.faults` puts each fault into a copy of the library, runs its
tests there, and prints by package how many were noticed. Only tests of the gate count.
`sampling/` tries random mutants, in any part of the library.

The guards that the protocol shares with the model have mutants of their own, under the model's names: see
`tests/conformance/protocol/library_mutants.py`.
"""
