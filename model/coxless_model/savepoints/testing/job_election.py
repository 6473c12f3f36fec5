"""Elects the machine that hosts the store of a `JobScenario` after a fault, using the failover model."""

from collections.abc import Collection, Sequence
from itertools import product

from coxless_model.checker.system import ENVIRONMENT, Action
from coxless_model.failover.state import FOLDER, Budgets
from coxless_model.failover.system import Failover
from coxless_model.testing.run import Run

_STEPS = ("learn", "record", "prepare", "accept", "write_folder", "read_folder", "propose", "commit")
_BALLOTS = 2
"""The Paxos ballots of an election: one chooses the store, and one the machines that meet in it."""


def elect(
    crew: Sequence[int], lost: Collection[int], cut: Collection[int], leaving: Collection[int], least: int
) -> tuple[int, Run]:
    """Simulate, on the failover model, how the surviving machines elect the one that hosts the store after a fault.

    The job is assumed to have a shared checkpoint folder.

    Args:
        crew: The machines before the faults, the store's host first. The run numbers them in this order.
        lost: The machines that are gone.
        cut: The machines that reach neither the others nor the checkpoint folder.
        leaving: The machines that received SIGTERM.
        least: The fewest machines with which the job trains: MIN of `--nnodes MIN:MAX`.

    Returns:
        The machine that hosts the store from now on, and the run of the election.

    Raises:
        ValueError: The remaining machines have no quorum.
    """
    gone, away, drained = ({crew.index(who) for who in each} for each in (lost, cut, leaving))
    reachable = set(range(len(crew))) - gone - away
    faults = Budgets(crashes=len(gone), link_faults=int(bool(away)), leaves=len(drained))
    run = Run(Failover(len(crew), _BALLOTS, faults))
    links = tuple(sorted((min(link), max(link)) for link in product(away, {FOLDER, *reachable})))
    for action in (
        Action(ENVIRONMENT, "start", None, (min(least, len(crew)), True)),
        *(Action(who, "crash", None, None) for who in sorted(gone)),
        *([Action(ENVIRONMENT, "cut", None, links)] if links else []),
        *(Action(who, "leave", None, None) for who in sorted(drained)),
    ):
        run.take(next(each for each in run.options() if each.action == action))
    while options := [each for each in run.options() if each.action.name in _STEPS and each.action.rank in reachable]:
        run.take(min(options, key=lambda each: _STEPS.index(each.action.name)))
    term = run.state.shared.ghost.chosen[-1]
    if not term.number and run.failure is None:
        raise ValueError(
            f"one machine of {len(crew)} has no quorum with min_machines={least}, and a scenario cannot follow its "
            "wait: recover() after each fault, or run `coxless check failover --losses 2 --replacements 1`"
        )
    return crew[term.host], run
