"""What a rollback keeps and sets aside. That is only recorded, so nothing is moved, and each rollback is atomic."""

import re
from collections.abc import Sequence

from coxless.savepoints.checkpoints.catalogue import Found
from coxless.storage.rollbacks import Rollback, named


def step_in(request: str) -> int:
    """The step in a value of `--resume-from`."""
    return int(found[0]) if (found := re.search(r"\d+", request)) else 0


def chosen(request: str, found: Sequence[Found], before: Rollback) -> Found:
    """The checkpoint that a value of `--resume-from` names. Raises ValueError."""
    whole = {each.name: each for each in found if each.manifest}
    names = named(request, {name: each.saved.step for name, each in whole.items()}, before.set_aside)
    return max(map(whole.__getitem__, names), key=lambda each: each.order)


def to_checkpoint(request: str, job: str, target: Found, found: Sequence[Found], before: Rollback) -> Rollback:
    """Set aside all that could win over the target. If that was set aside itself, the others are not its past."""
    is_other_branch = target.name in before.set_aside
    later = {each.name for each in found if is_other_branch or each.order > target.order}
    aside = later.union(before.set_aside) - {target.name}
    return Rollback(request, job, target.name, tuple(sorted({*before.kept, *aside, target.name})), tuple(sorted(aside)))


def to_own_file(request: str, job: str, found: Sequence[Found], before: Rollback) -> Rollback:
    """Keep all checkpoints. The job's count of updates goes on, so its next checkpoint wins over them."""
    return Rollback(request, job, "", tuple(sorted({*before.kept, *(each.name for each in found)})), before.set_aside)
