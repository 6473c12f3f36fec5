"""Keeps `drawn`, the former name of the naive protocol's model, working for older programs."""

from coxless_model.spec.naive import Naive, naive


def drawn(ranks: int, iterations: int, **budgets: int) -> Naive:
    """Build the model of the naive protocol, starting from a state in which no rank has sent a heartbeat yet.

    `budgets` limits the faults of each kind. This name is kept for programs written for releases up to 0.6.0.
    """
    return naive(ranks, iterations, **budgets)._replace(cold_start=True)
