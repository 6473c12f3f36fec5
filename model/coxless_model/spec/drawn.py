"""The former name of `naive`, for programs that were written against it."""

from coxless_model.spec.naive import Naive, naive


def drawn(ranks: int, iterations: int, **budgets: int) -> Naive:
    """The naive protocol as the releases up to 0.6.0 had it: no rank has started yet."""
    return naive(ranks, iterations, **budgets)._replace(cold_start=True)
