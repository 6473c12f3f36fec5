"""The protocol's safety proof for any number of ranks and iterations: an inductive invariant, checked by SMT solvers.

`steps.py` has the protocol's steps, `promises.py` its guarantees, `invariant.py` and `barrier.py` the invariant, and
`scope.py` the assumptions and limits. `ties/` checks that the proof is about the same protocol as the executable model.

The tests in tests/model/proof show that the proof is not vacuous: each of its steps is possible in a reachable state,
no guarantee can be proved without the invariant, a mutant breaks the same guarantee here as in the search (six are not
compared, and the test says why), and closing steps that depend on a size are refused or refuted.

The invariant is inductive: it holds initially, every step preserves it, and it implies S1 to S8. An *obligation* covers
one step and one conjunct, over sets of unknown size, and both z3 and cvc5 must prove it. Crashes, second processes,
wrong suspicions, failed steps, lost messages, monotonic stale reads and late deletions may happen any number of times.
Three conjuncts carry the others:

- If a member was counted whose step failed, its signature is there and attention is up. (`attention_first`)
  So whoever sees a full count loses the fast path's compare-and-swap, and reads the signatures.
- Everybody goes by a decision that was made: it came from the register, and the past does not change. (`record`)
  So each iteration has one winner, and a proposal that comes an hour late fails harmlessly.
- A list names one member of a rank. It was proposed so, and it never changes, as its name is its content. (`lists`)
  So ranks that agree on an epoch agree on its members.

Each argument fails without its guard. `OPENED` in `tests/model/proof/test_obligations.py` has such a row for every
mutant that breaks S1 to S8 without a store loss, and `coxless prove compare_set` prints the open obligations.

    without the guard   this step                 does not preserve
    attention_first     arrive: the step failed   announced
    compare_set         propose_same_epoch: won   S2 no gap
    content_addressed   read_members: take part   members

`coxless prove` also executes the model's step functions symbolically, and proves that every path consists of steps of
the proof. A list of members is then a formula about one unknown member, so a step may use only this part of Python:

                   allowed                                              refused, for example
    lists          a comprehension with one `for`, `in`, `any`, `all`,  slices, indices, `enumerate`, `zip`
                   `tuple`, `frozenset`, `sorted`; `next` and `max`
                   with a default
    dictionaries   keyed by member, or by rank over sorted members      values that depend on an order
    sizes          comparing `len`, `setting.ranks` and                 `len(them) > 40`
                   `setting.min_ranks` with each other
    ranks          equality                                             `member.rank == 39`, `<`
    loops          `for member in them: yield from function(names)`     counters, `break`, `while`
    the rest       functions, `if`, `assert`, `is None`, named tuples   `try`, `isinstance`, decorators, mutation,
                                                                        functions of other modules
"""

from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.obligation import Obligation
from coxless_model.proof.scope import ASSUMED, OUTSIDE
from coxless_model.proof.scripts import obligations

__all__ = ["ASSUMED", "CONJUNCTS", "OUTSIDE", "Obligation", "obligations"]
