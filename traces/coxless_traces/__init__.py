"""Checks the coxless library against its model, `coxless_model`. This is the only package that imports both.

Start with `conformance`, which drives the library along a run of a model. A user's tests do that with `Library`.
`validate` asks the model whether it allows a recorded run. `store_check` checks that the store was linearizable.
`simulation` runs the whole library on a simulated clock and network, and with `check_code` a user's own code.
`translation.py` translates between the model's values and the store's text. `savepoints` has the parts of
these for the second way to train.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coxless_traces.conformance.library import Library
    from coxless_traces.simulation.own_code.program import UncheckableCodeError
    from coxless_traces.simulation.own_code.properties import History
    from coxless_traces.simulation.own_code.search import CodeFailure, check_code
else:
    _HOMES = {
        "Library": "conformance.library",
        "UncheckableCodeError": "simulation.own_code.program",
        "History": "simulation.own_code.properties",
        "CodeFailure": "simulation.own_code.search",
        "check_code": "simulation.own_code.search",
    }

    def __getattr__(name: str) -> object:
        # At first use, because they import torch.
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


__all__ = ["CodeFailure", "History", "Library", "UncheckableCodeError", "check_code"]
