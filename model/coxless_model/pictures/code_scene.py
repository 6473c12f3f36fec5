"""Converts a trace of a user's own code to a `Scene` for drawing."""

from coxless_model.narration.step import Step, around_hub
from coxless_model.pictures.scene import Broken, Scene
from coxless_model.pictures.svg import width
from coxless_model.registry.folds import Fold
from coxless_model.runs.code_trace import CALLS, CodeTrace, Event
from coxless_model.runs.files import printable

LONGEST_LINE = 320
"""The width (px) from which a call is wrapped."""
BEFORE_A_FAULT = 5
"""How many steps for each rank are drawn before the first fault."""


def code_scene(trace: CodeTrace) -> Scene:
    """Build the scene of a trace, with a lane for each rank and the source line at each step."""
    order, lanes, store = around_hub(trace.ranks, "rank", "store")
    steps = tuple(_step(order.index(each.rank), each, remark) for each, remark in trace.shown())
    name, wrong = printable(trace.broken), printable(trace.wrong)
    broken = Broken(len(steps), f"The property '{name}'", wrong, "")
    title, story = (
        printable(f"{trace.code.rpartition('/')[2]} violates '{name}'"),
        f"{wrong[:1].upper()}{wrong[1:]}. {trace.story()}",
    )
    folded, opening = trace.opening(kept=BEFORE_A_FAULT * trace.ranks)
    folds = (Fold(1, folded, opening),) if folded else ()
    room = min(round(max((width(each.said) for each in steps[folded:] if not each.ends), default=0)), LONGEST_LINE)
    return Scene(title, story, "", lanes, store, steps, broken, None, folds=folds, room=room)


def _step(lane: int, event: Event, remark: str) -> Step:
    line, is_call = event.where.partition(" in ")[0], event.kind in CALLS
    said = printable(" ".join(filter(None, (line and f"{line}:", event.said))))
    is_later = remark or event.kind == "timeout"  # the picture has no time axis
    return Step(
        lane,
        said.replace("(", "( ", 1) if any(len(word) > 26 for word in said.split()) else said,  # a place to wrap
        printable(event.answer),
        sent=event.kind in ("call", "blocks"),
        answered=is_call and event.kind != "blocks" and bool(event.answer),
        news=tuple(filter(None, (f"at {event.time:.3f} s", remark))) if is_later else (),
        ends=event.kind in ("crash", "ends"),
        begins=event.kind == "restart",
        usual=event.kind == "enters",
    )
