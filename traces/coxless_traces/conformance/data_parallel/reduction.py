"""State-space reduction: merges states that differ only in what no later step reads, so each is visited once."""

from functools import lru_cache
from typing import NamedTuple, cast

from coxless.training.machine.state import Phase, Plan, Verdict
from coxless_traces.conformance.data_parallel.world import Process, World

_FOLLOWS_THE_PLAN = (Phase.CATCH_UP, Phase.SYNC)


class _OldPlan(NamedTuple):
    """A trimmed copy of the plan that the ranks made at a rendezvous, for the time after their state transfers.

    It keeps only the fields that are still read then, so that the model checker has fewer distinct states to visit.
    Reading any other field raises.
    """

    verdict: Verdict
    first: int


def reduced(world: World) -> World:
    """Return the canonical form of `world`, without data that no later step reads, so equivalent states are equal."""
    living = world.living().values()
    used = {each.machine.since for each in living} | {each.decision.number for each in living if each.decision}
    numbers = tuple(sorted(used | {0, world.joins}))
    processes = tuple(each if isinstance(each, int) else _renumbered(each, numbers) for each in world.processes)
    ghost = world.ghost._replace(holders_lost=False, gaps=frozenset()) if world.ghost.excused else world.ghost
    return world._replace(processes=processes, joins=numbers.index(world.joins), ghost=ghost)


@lru_cache(maxsize=1 << 17)
def _renumbered(process: Process, numbers: tuple[int, ...]) -> Process:
    """Return the canonical form of one process, with its iteration numbers replaced by their index in `numbers`.

    The result is cached, so the model checker's states share equal process objects, which saves much memory.
    """
    state, plan = process.machine, process.machine.plan
    if plan is not None and state.phase in _FOLLOWS_THE_PLAN:
        plan = plan._replace(source=plan.source._replace(since=0))
    elif plan is not None:
        plan = cast("Plan", _OldPlan(plan.verdict, plan.first))
    state = state._replace(plan=plan, since=numbers.index(state.since), number=0)
    decision = process.decision and process.decision._replace(number=numbers.index(process.decision.number))
    return process._replace(machine=state, decision=decision)
