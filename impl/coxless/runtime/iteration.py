"""`Iteration`: the number and the participants of an agreed iteration, as training code sees them."""

from typing import NamedTuple

from coxless.protocol import Decision
from coxless.protocol.values import Member, epoch_start


class Iteration(NamedTuple):
    """One agreed iteration: its number, and who takes part.

    It is equal on all participants, except for `index`, `rejoined`, `joined` and `left`, which describe this rank's
    view.
    """

    number: int
    """1, 2, 3 and so on: no number is left out or repeated."""
    epoch: str
    """The name of the membership list. A process group lives exactly as long as its epoch. A new epoch means that
    members have changed or that a step failed."""
    participants: tuple[Member, ...]
    """The processes that take part, sorted by rank."""
    index: int  # type: ignore[assignment]  # takes the place of tuple.index, which nobody needs here
    """This rank's place in `participants`: its rank in the epoch's process group."""
    holders: tuple[bool, ...]
    """For each participant, whether it holds the model state as this iteration begins."""
    joined: tuple[Member, ...]
    """Participants that did not take part in the last iteration that this rank saw."""
    left: tuple[Member, ...]
    """Members that took part in the last iteration that this rank saw, and do not now."""
    committed: bool
    """Whether the update of the previous iteration counts: all its participants that remain have voted ok."""
    winner: Member | None
    """The member whose proposal decided this iteration."""
    rejoined: bool
    """Whether this rank missed the previous iteration: at the job's start, after a restart, or because it was
    dropped. Its model state is outdated then, and it has to receive a new one."""

    @property
    def world_size(self) -> int:
        """How many ranks take part in this iteration, which is the world size of its process group."""
        return len(self.participants)

    @property
    def me(self) -> Member:
        """This process's own entry in `participants`."""
        return self.participants[self.index]

    @property
    def holds(self) -> bool:
        """Whether this rank has the up-to-date model state as this iteration begins."""
        return self.holders[self.index]

    @property
    def source(self) -> int | None:
        """The index in `participants` of the first rank that has the up-to-date model state, to copy it from.

        None when no rank has it: at the job's start, or when all ranks that had it were lost.
        """
        return self.holders.index(True) if True in self.holders else None


def iteration_from(decision: Decision, previous: Iteration | None) -> Iteration:
    """Build the `Iteration` that training code sees from the protocol's decision.

    Args:
        decision: What the protocol has decided.
        previous: The last iteration that this rank took part in.
    """
    record, listed, me = decision
    if previous is not None and record.epoch == previous.epoch and record.iteration == previous.number + 1:
        # The members are the same, and every one holds the model state.
        return previous._replace(
            number=record.iteration,
            holders=(True,) * len(previous.participants),
            joined=(),
            left=(),
            committed=record.committed,
            winner=record.winner,
            rejoined=False,
        )
    participants = tuple(member for member, _ in listed)
    before = () if previous is None else previous.participants
    were, are = set(before), set(participants)
    # Only the fast path keeps an epoch, and only when every member holds the model state.
    kept = record.iteration > epoch_start(record.epoch)
    follows = previous is not None and previous.number + 1 == record.iteration and me == previous.me
    return Iteration(
        number=record.iteration,
        epoch=record.epoch,
        participants=participants,
        index=participants.index(me),
        holders=(True,) * len(listed) if kept else tuple(holds for _, holds in listed),
        joined=tuple(member for member in participants if member not in were),
        left=tuple(member for member in before if member not in are),
        committed=record.committed,
        winner=record.winner,
        rejoined=not follows,
    )
