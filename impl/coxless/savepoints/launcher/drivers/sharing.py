"""Which rank copies a tensor that several have. It goes by checksums of all bits, and is checked at each savepoint."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from coxless.savepoints.messages import PRIVATE

Survey = Mapping[str, tuple[str, int, bool]]
"""A rank's tensors by name: checksum, bytes, and whether it is frozen."""


class Plan(NamedTuple):
    """For each rank, the owner of each tensor that it has asked about."""

    version: int
    owners: tuple[Mapping[str, int], ...]


def planned(plan: Plan, surveys: Mapping[int, Survey], *, final: bool = False) -> Plan:
    """Spread the tensors that are equal at one boundary over the ranks that have them, the largest first.

    The frozen ones are spread by themselves, so each launch and each machine makes the same bases of them.

    A rank that has not waited for a late one may have written its slot already, so new owners can cost this savepoint.
    That is better than a second copy in all later ones. If it is the `final` one, the late rank copies for itself.
    """
    holders: dict[tuple[int, str, str, bool], list[int]] = defaultdict(list)
    for rank, survey in sorted(surveys.items()):
        for name, (digest, size, frozen) in survey.items():
            if not (final and name in plan.owners[rank]):
                holders[size, name, digest, frozen].append(rank)
    owners, loads = [dict(each) for each in plan.owners], (Counter[int](), Counter[int]())
    for (size, name, _, frozen), ranks in sorted(holders.items(), reverse=True):
        owner = min(ranks, key=loads[frozen].__getitem__)
        loads[frozen][owner] += size
        for rank in ranks:
            owners[rank][name] = owner if len(ranks) > 1 else PRIVATE
    return _next(plan, owners)


def differing(shared: Mapping[int, Mapping[str, tuple[int, str]]]) -> list[str]:
    """The tensors that a rank has left to an owner which has copied other numbers, or none.

    shared: for each rank, the owner and its own checksum of each tensor that it shares.
    """
    return sorted(
        {name for own in shared.values() for name, entry in own.items() if shared[entry[0]].get(name) != entry}
    )


def unshared(plan: Plan, names: list[str]) -> Plan:
    """Each rank copies these tensors itself from now on."""
    return _next(plan, [{**each, **dict.fromkeys(each.keys() & names, PRIVATE)} for each in plan.owners])


def _next(plan: Plan, owners: list[dict[str, int]]) -> Plan:
    return plan if tuple(owners) == plan.owners else Plan(plan.version + 1, tuple(owners))
