"""Moves the progress bars of tqdm and rich to the position at which a training resumes.

Patches:
    - `format_meter` of a tqdm bar around the resumed loop, and the count of such a bar of rich: they show the true
      position.
"""

from collections.abc import Callable
from functools import partial
from operator import length_hint
from types import FrameType
from typing import Any

from coxless._internal.introspection.frames import frames_between, function_of, local_of, module_of
from coxless.savepoints._internal.observers import observing

_TQDM, _RICH = ("tqdm.std", "__iter__"), ("rich.progress", "track")

following_bars = partial(observing, "follow a progress bar")


def move_tqdm(bar: Any, position: float) -> None:
    """Set the count of a bar that is updated by hand. The jump does not enter its rate."""
    if bar is not None and not bar.disable:
        bar.n = bar.initial = bar.last_print_n = position
        bar.refresh()


def bars_around_loop() -> list[tuple[Any, int | None]]:
    """The bars through which the present loop takes its items, each with its task if it is one of rich."""
    found = (each for each in frames_between() if _function(each) in (_TQDM, _RICH))
    return [(local_of(each, "self"), local_of(each, "task_id")) for each in found if local_of(each, "self") is not None]


def show_skipped(count: int, items: object) -> None:
    """Add the items that the present loop has skipped to the bars around it."""
    is_direct = True  # a generator of the script may join or drop items
    with following_bars():
        for frame in frames_between() if count else ():
            bar = local_of(frame, "self") if _function(frame) in (_TQDM, _RICH) else None
            if bar is None:
                is_direct &= module_of(frame).partition(".")[0] in ("tqdm", "rich")
            elif _function(frame) == _TQDM:
                if is_direct or bar.total == length_hint(items):
                    _shift_tqdm(bar, count)
            elif is_direct:
                _shift_rich(frame, count)


def _function(frame: FrameType) -> tuple[str, str]:
    return module_of(frame), function_of(frame)


def _shift_tqdm(bar: Any, count: int) -> None:
    """Its iterator counts in a local variable, and overwrites `n` with it. So only the text is changed."""
    is_moved_by_script = bar.n and bar.n + length_hint(bar.iterable) != bar.total
    if not is_moved_by_script:
        bar.format_meter = partial(_shifted_meter, bar.format_meter, count)
        bar.refresh()


def _shifted_meter(format_meter: Callable[..., str], count: int, /, n: float, *rest: Any, **named: Any) -> str:
    return format_meter(n + count, *rest, **named | {"initial": named.get("initial", 0) + count})


def _shift_rich(frame: FrameType, count: int) -> None:
    if (thread := local_of(frame, "track_thread")) is not None:
        thread.completed += count
    else:
        local_of(frame, "self").advance(local_of(frame, "task_id"), count)
