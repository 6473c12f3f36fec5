"""Decides when a loop that breaks a rule ends the job, and for which processes."""


def binds(refused: int, *, now: int, joined: int, over: int, is_of_the_job: bool) -> bool:
    """Return whether a refusal that the store records ends this process.

    The record outlives its job, and must not end the next launch, whose script may have been mended.

    Args:
        refused: The iteration in which a rank has refused the loop.
        now: The present iteration. Only a later one counts, so that all ranks end at the same decision.
        joined: This process's first iteration.
        over: The iteration of the last refusal after which the job was launched again.
        is_of_the_job: Whether this process replaces one of a running job, or has joined ranks that hold the state.
    """
    return refused < now and (refused >= joined or (refused > over and is_of_the_job))
