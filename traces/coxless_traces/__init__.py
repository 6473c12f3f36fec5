"""The bridge between model and library: the only package that imports both.

`mapping.py` ties each step of the model to the library's step and its store operation. `translation.py` translates
between the model's values and the store's text. `replay` drives the library along a run of the model. `validate` asks
the model whether it allows a recorded run. `store_check` checks whether the store kept its contract. Start with
`mapping.py`.
"""

from importlib.util import find_spec
from pathlib import Path

# Deprecated modules of this package. Not by an import: every run of pytest loads this file, with the plug-in.
if (_deprecated := find_spec("coxless_deprecated")) and _deprecated.origin:
    __path__.append(str(Path(_deprecated.origin).with_name("traces")))
