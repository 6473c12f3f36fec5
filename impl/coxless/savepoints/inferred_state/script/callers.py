"""How the script drives an iterator of ours."""

import gc
import itertools
import types
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any, override

from coxless._internal.introspection import bytecode, frames
from coxless._internal.introspection.frames import caller, frames_between, is_called_from
from coxless._internal.introspection.heap import instances
from coxless.savepoints._internal.introspection.wrappers import DEPTH, hands_on
from coxless.savepoints.inferred_state.script import counting, frame_variables
from coxless.savepoints.inferred_state.variables import carried
from coxless.savepoints.rank.extensions.callers import Callers


class InferredCallers(Callers):
    """Reads the callers' bytecode and variables, and replaces `enumerate` during a resume."""

    resumes_enumerate = True

    def __init__(self) -> None:
        self._counts_batches: set[tuple[object, ...]] = set()
        """The sites, with the code between each and its loader, at which `enumerate` counts the loader's batches."""

    @override
    def begins_for(self, frame: FrameType) -> bool:
        return bytecode.instruction(frame) == "GET_ITER"

    @override
    def loops_at_once(self, frame: FrameType) -> bool:
        ours = itertools.takewhile(lambda each: each is not frame, frames.stack())
        return self.begins_for(frame) or any(each.f_globals is vars(counting) for each in ours)

    @override
    def can_resume_range(self, frame: FrameType) -> bool:
        return bytecode.instruction(frame) == "FOR_ITER" and frame_variables.can_resume(frame)

    @override
    def is_loop(self, frame: FrameType, opened_at: str | None) -> bool:
        return self.can_resume_range(frame)

    @override
    def forwarding_iterator(self) -> Iterator[Any] | None:
        frame = caller()
        if not frame_variables.returns_result(frame.f_code, frame.f_lasti):
            return None
        return next(iter(frame_variables.self_of(frame)), None)

    @override
    def loop_variables(self) -> dict[str, Any]:
        return frame_variables.loop_targets()

    @override
    def has_returned(self, frame: FrameType) -> bool:
        return bytecode.instruction(frame).startswith("RETURN")

    @override
    def is_carrying(self) -> bool:
        return is_called_from(carried)

    @override
    def counting_from(self, source: object) -> AbstractContextManager[None]:
        return counting.counting_from(source)

    @override
    def resumed(self, source: object, skipped: int, warn: Callable[..., None]) -> None:
        counting.resumed_batch(source, skipped, warn)

    @override
    def counts(self, iterator: object, where: str) -> list[int]:
        site = where, *map(frames.code_of, frames_between())
        if site in self._counts_batches:
            return []
        found = enumerates_around(iterator)
        if all(is_plain for _, is_plain in found):
            self._counts_batches.add(site)
        return [counting.count_of(counter) for counter, _ in found]

    @override
    def count_on(self, counts: list[int], iterator: object) -> None:
        counting.count_on(counts, iterator)


def enumerates_around(iterator: object) -> list[tuple[Any, bool]]:
    """Each `enumerate` that is waiting for the iterator's next item, from the innermost. This searches the heap.

    With each comes whether its items are known to be the iterator's, one for one.
    """
    between = frames_between()
    depths = {id(iterator): 0}
    for depth, frame in enumerate(between, 1):
        own = [frame] if frames.is_generator(frame) else frame_variables.self_of(frame)
        depths |= dict.fromkeys(map(id, own), depth)
    plain = all(frames.package_of(each.f_globals) == "tqdm" for each in between)
    found = []
    for counter in instances(counting.ENUMERATE):
        layer = [counter]
        for steps in range(DEPTH):
            layer = gc.get_referents(*layer)
            keys = [id(each.gi_frame if type(each) is types.GeneratorType else each) for each in layer]
            if reached := [depths[key] for key in keys if key in depths]:
                found.append((min(reached), steps, counter))
                break
            layer = [each for each in layer if hands_on(each)]
    return [(counter, plain and not steps) for _, steps, counter in sorted(found, key=lambda each: each[:2])]
