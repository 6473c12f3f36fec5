"""Finds the line of a `break`, and ends a job whose `break` cannot take effect."""

import traceback

from coxless.training.driver import loop


def is_asking_for_an_item() -> bool:
    """Return whether the script is in a call of a `Loop`'s iterator, and so has neither left nor dropped it."""
    return any(frame.f_globals is vars(loop) for frame, _ in traceback.walk_stack(None))
