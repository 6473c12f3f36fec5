"""Finds the line of a `break`, and ends a job whose `break` cannot take effect."""

from coxless._internal.introspection import frames
from coxless.errors import LoopRuleError, StateLostError, UnfinishedJobError
from coxless.protocol.notes import BROKE, FIRST_BROKE
from coxless.training.driver import loop
from coxless.training.driver.context import Context
from coxless.training.driver.journal import as_in_the_script
from coxless.training.driver.progress import Break
from coxless.training.machine import refusal
from coxless.training.machine.state import Loaded, Phase, Status


def is_asking_for_an_item() -> bool:
    """Return whether the script is in a call of a `Loop`'s iterator, and so has neither left nor dropped it."""
    return frames.is_called_from(loop)


def _line_of_the_script() -> str:
    """Return "file:line" of the innermost function that is not of coxless, and no generator that wraps the loop.

    For a `break` inside of a `with` block, Python gives the line of the `with`.
    """
    for frame in frames.stack():
        if not (frames.module_of(frame).startswith("coxless.") or frames.is_generator(frame)):
            return frames.line_of(frame)
    return "an unknown line"


def note(context: Context) -> None:
    """Record where the script has just left its loop, also in the store: this rank may not reach its next call."""
    now, attempt = context.machine, context.attempt
    assert attempt is not None
    in_body = now.phase is Phase.COMPUTE
    place = refusal.Place(now.call, now.position, attempt.collectives if in_body else -1)
    context.own_break = own = Break(now.number, now.rank, place, _line_of_the_script())
    context.progress.broke(BROKE, own)
    context.counts_on_first = in_body and attempt.step._asked_first and context.first_of_attempt != now.rank
    if in_body and attempt.step._asked_first and context.first_of_attempt == now.rank:
        context.progress.broke(FIRST_BROKE, own, waits=True)


def withdraw(context: Context) -> None:
    """Forget the last `break`, since the script goes on with the same iterator, as after an `islice`."""
    assert context.own_break is not None
    context.paused_at, context.own_break, context.counts_on_first = context.own_break.place, None, False
    context.known_break = None
    context.progress.broke(BROKE, None)


def check(context: Context, rows: tuple[Status, ...]) -> None:
    """Raise if the statuses `rows` of a rendezvous show that a `break` would have another effect than without faults.

    Raises:
        LoopRuleError: A rank has left a loop in which others go on.
        StateLostError: What this rank's script did after its `break` is undone, and nobody is left to do it again.
        UnfinishedJobError: The rank with `step.first` has not come to the `break`.
    """
    if (lone := _lone_break(context, rows)) is not None:
        if context.machine.holds and context.machine.call > lone.place.call:  # a rank in the loop is to save the state
            context.feed(Loaded(context.machine.position))
        raise LoopRuleError(
            f"{lone.line}: rank {lone.rank} has left the loop at position {lone.place.position}, and other ranks have "
            "run past that `break`. Break on all ranks in the same step: give this rank's reason to "
            "step.report(stop=...), and break if trainer.reported.any('stop'). A rank that is to leave alone calls "
            "crew.leave() before its `break`"
        )
    if (own := context.own_break) is None:
        return
    if refusal.has_lost_changes(context.machine, rows):
        raise StateLostError(
            f"{own.line}: this rank came to the `break` at position {own.place.position} first, and went back to the "
            "state of older ranks, which have died before theirs. What the script has changed since is lost: start "
            "the job again, and it repeats that step"
        )
    if context.counts_on_first and refusal.ends_the_loop(own.place, rows):
        if not refusal.has_left(context.first_of_attempt, own.place, rows) and not _has_first_come(context, own):
            raise _rewound(context, own)
        context.counts_on_first = False


def _lone_break(context: Context, rows: tuple[Status, ...]) -> Break | None:
    context.known_break = None
    if (own := context.own_break) is not None and refusal.is_passed(own.place, rows):
        return own
    if not refusal.may_have_passed(rows):
        return None
    other = context.progress.last_break(BROKE)
    if other is None or other.iteration < context.joined_in or other.place == context.paused_at:
        return None
    context.known_break = other.place
    return other if refusal.is_passed(other.place, rows) else None


def _has_first_come(context: Context, own: Break) -> bool:
    first = context.progress.last_break(FIRST_BROKE, alike=False)
    return first is not None and first.place[:2] == own.place[:2] and first.iteration >= context.joined_in


def _rewound(context: Context, own: Break) -> Exception:
    """Go back to the state from before the step of the `break`, so that it is saved. Return the error to raise."""
    context.counts_on_first, position = False, own.place.position
    told = (
        f"{own.line}: rank {context.first_of_attempt} had step.first, and has not come to the `break` at position "
        f"{position}, so what only it does in that step may be missing"
    )
    way_out = "With trainer.once() in place of `if step.first`, another rank takes over"
    if (kept := context.at_break.get(position)) is None or (state := kept.state_dict()) is None:
        return LoopRuleError(f"{told}, and the state from before that step is gone. {way_out}")
    context.journal.rewind(own.place.call)
    context.load(as_in_the_script(state), holds=context.machine.holds)
    context.at_break = {}
    return UnfinishedJobError(f"{told}. Start the job again, and it repeats the step. {way_out}")
