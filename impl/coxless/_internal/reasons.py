"""Why a step cannot complete. The text of a reason is for people, and its type is for decisions."""


class Elsewhere(str):
    """A reason that did not arise on this rank: it lies with a peer, the network or the store."""


class Death(Elsewhere):
    """A participant is dead or has left."""


class FailedVote(Elsewhere):
    """A participant has voted against the step."""


class InLoopBody(str):
    """The script's loop body has raised an error on this rank."""


def death_of(rank: int) -> Death:
    """The reason that this rank is dead or has left."""
    return Death(f"rank {rank} is gone")


def reason_in(error: BaseException) -> str:
    """The reason that an error was raised with. `str` would drop its type."""
    return error.args[0] if error.args and isinstance(error.args[0], str) else str(error)
