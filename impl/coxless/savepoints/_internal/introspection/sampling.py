"""The stack of a thread that keeps running."""

from itertools import islice
from typing import NamedTuple

from coxless._internal.introspection.frames import module_of, stack_of


class Frame(NamedTuple):
    """A place in the code. Unlike a real frame, it keeps no variable alive."""

    module: str
    function: str
    file: str
    line: int

    def __str__(self) -> str:
        return f'File "{self.file}", line {self.line} in {self.function}'


def sample_stack(thread: int, depth: int) -> list[Frame]:
    """The innermost frames of a thread, the most recent call first."""
    return [
        Frame(module_of(each), each.f_code.co_name, each.f_code.co_filename, each.f_lineno or 0)
        for each in islice(stack_of(thread), depth)
    ]
