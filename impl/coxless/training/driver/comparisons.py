"""Compares the settings of the ranks, and names the one that differs."""

import zlib
from collections.abc import Mapping, Sequence
from itertools import compress

from coxless._internal.words import ranks_named
from coxless.errors import LoopRuleError
from coxless.training.driver.participants import Participants
from coxless.training.driver.replica import Replica
from coxless.training.group.agreement import exchange_rows, odd_ones
from coxless.training.rules.settings import Settings


def compare_across(settings: Settings, participants: Participants, position: int) -> LoopRuleError | None:
    """Return the error for settings that differ between the participants, or None. All of them call it."""

    def gathered(digest: int) -> list[float]:
        return [each for (each,) in exchange_rows(participants.group, [digest], device=participants.device)[0]]

    if len(set(gathered(settings.number()))) == 1:
        return None
    own = settings.by_name()
    digests = gathered(zlib.crc32(repr(sorted(own.items())).encode()))
    usual, odd = odd_ones(digests, range(len(digests)))
    if not odd:
        return None
    ranks = [row.rank for row in participants.rows]
    one, other = (participants.broadcast(own.copy, ranks[at]) for at in (usual, odd[0]))
    holders = [ranks_named(list(compress(ranks, map(digests[at].__eq__, digests)))) for at in (usual, odd[0])]
    return _refusal(position, one, other, holders)


def compare_within(settings: Settings, replica: Replica, position: int) -> None:
    """Raise LoopRuleError if the settings differ between the ranks of a replica. All of them call it."""
    tables = replica.gather("a comparison of the settings", settings.by_name(registered=False))
    for index, other in enumerate(tables):
        if other != tables[0]:
            raise _refusal(position, tables[0], other, ["rank 0", f"rank {index} of a replica"])


def _refusal(position: int, one: Mapping[str, int], other: Mapping[str, int], ranks: Sequence[str]) -> LoopRuleError:
    """Return the error for two results of `Settings.by_name` that differ. `ranks` says who has each."""
    name = next(name for name in (*one, *other) if one.get(name) != other.get(name))
    return LoopRuleError(
        f"position {position}: {name} differs between {' and '.join(ranks)}, and a checkpoint or a restarted rank "
        "would get only one of them. Compute it alike on all ranks: from step.position, kept values, "
        "trainer.reported or trainer.all_reduce(). For data of each rank, such as a rollout, keep that of the global "
        "batch, and take this rank's part with step.shard() in each step. After a forward pass each rank has its own "
        "BatchNorm statistics: so update an EMA at the start of the body or in an observer at 'applied', copy "
        "model.state_dict() after step.average(), and pass a teacher that is in training mode as one of the models"
    )
