"""The proof for any number of ranks and iterations: an invariant, and what each step must show of it.

`steps.py` says what the protocol does, `promises.py` what it promises, `invariant.py` and `barrier.py` why it keeps its
promises, and `scope.py` what the proof does not say. `ties/` holds all of it against the functions that the
search explores.
"""

from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.obligation import Obligation
from coxless_model.proof.scope import ASSUMED, OUTSIDE
from coxless_model.proof.scripts import obligations

__all__ = ["ASSUMED", "CONJUNCTS", "OUTSIDE", "Obligation", "obligations"]
