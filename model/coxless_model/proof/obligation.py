"""What the proof is made of: the questions to the solvers, each a whole script."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Obligation:
    """One thing that is to be shown, for any number of ranks and iterations."""

    action: str
    """The step that is taken; `init` for the initial state, `property` for a consequence of the invariant."""
    conjunct: str
    """The conjunct that must hold after the step, or the property that is to follow."""
    smt2: str
    """An SMT-LIB 2.6 script that ends in its one `(check-sat)`. `unsat` means: proved."""
    shorter: str = ""
    """The same with only some of what is given. It mostly suffices, and a solver reads it in a fraction of the time."""
