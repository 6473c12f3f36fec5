"""Chooses the ranks to drop when steps keep failing although all ranks are alive, from their health reports.

Ranks that read the same reports name the same culprits. Ranks that read different ones lose time, and nothing else: a
culprit only abstains from the barrier, and a rank that holds the state has to close it.
"""

from collections.abc import Collection, Mapping

from coxless.protocol.notes import HealthReport


def unreached(report: HealthReport) -> frozenset[int]:
    """Return the ranks that the report's author could not reach with its network probe."""
    words = report.unreachable.split(",")
    return frozenset(int(word) for word in words if word.isascii() and word.isdigit() and len(word) < 10)


def cut_links(ranks: Collection[int], reports: Mapping[int, HealthReport]) -> dict[int, set[int]]:
    """Map each rank to the ranks that it cannot reach, or that cannot reach it."""
    cut: dict[int, set[int]] = {rank: set() for rank in ranks}
    for rank in cut.keys() & reports.keys():
        for other in unreached(reports[rank]) & (cut.keys() - {rank}):
            cut[rank].add(other)
            cut[other].add(rank)
    return cut


def culprits(ranks: Collection[int], holders: Collection[int], reports: Mapping[int, HealthReport]) -> frozenset[int]:
    """Return the ranks to drop so that the rest can train: those with broken links, or with errors of their own.

    Two ranks conflict if one cannot reach the other. If all links work, a rank with local errors conflicts with every
    rank without, so an error that all ranks have drops nobody: it is the script's.

    Ranks are kept greedily, skipping any that conflicts with one already kept. The order of preference is: has reported
    (if links are broken), has the model state, is furthest in training, has no errors, has fewest conflicts.

    Args:
        ranks: The participants.
        holders: The ranks that have the model state.
        reports: Each rank's report on the present failure: whom it cannot reach, and its local errors. A rank without
            one may be dead.
    """
    conflicts = cut_links(ranks, reports)
    cut = any(conflicts.values())
    failing = set() if cut else {rank for rank in ranks if rank in reports and reports[rank].own_errors}
    if failing:
        conflicts = {rank: set(ranks) - failing if rank in failing else failing for rank in ranks}

    def precedence(rank: int) -> tuple[int, ...]:
        # Only an error of its own makes a rank report at once, so silence counts against it only where links are cut.
        stake = reports[rank].stake if rank in reports else max(each.stake for each in reports.values())
        return cut and rank not in reports, rank not in holders, -stake, rank in failing, len(conflicts[rank]), rank

    kept: set[int] = set()
    for rank in sorted(ranks, key=precedence) if reports else ranks:
        if not conflicts[rank] & kept:
            kept.add(rank)
    return frozenset(ranks) - kept
