"""The proof for any number of ranks and iterations: an invariant, and what each step must show of it.

`steps.py` says what the protocol does, `promises.py` what it promises, `invariant.py` and `barrier.py` why it keeps its
promises, and `scope.py` what the proof does not say. `ties/` holds all of it against the functions that the
search explores.

The tests in tests/model/proof show that the proof is not vacuous: each of its steps is possible in a reachable state,
no guarantee can be proved without the invariant, a mutant breaks the same guarantee here as in the search (six are not
compared, and the test says why), and closing steps that depend on a size are refused or refuted.
"""

from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.obligation import Obligation
from coxless_model.proof.scope import ASSUMED, OUTSIDE
from coxless_model.proof.scripts import obligations

__all__ = ["ASSUMED", "CONJUNCTS", "OUTSIDE", "Obligation", "obligations"]
