"""Whether the body of a `for` loop can leave that loop, going by its source."""

import ast
import linecache
from functools import cache

from coxless._internal.introspection.frames import code_of, is_generator, package_of, stack

type Line = tuple[str, int]


def asking_lines() -> list[Line]:
    """The file and line of the loop that is asking for its next item, and of the script's iterators in between."""
    lines = []
    for frame in stack():
        if package_of(frame.f_globals) != "coxless":
            code = code_of(frame)
            lines.append((code.co_filename, frame.f_lineno))
            if not (is_generator(frame) or code.co_name == "__next__"):
                break
    return lines


@cache
def can_exit(line: Line) -> bool:
    """Whether the `for` loop at this line has a `break`, `return` or `raise`. True if there is no such source."""
    file, number = line
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:
        return True
    for loop in ast.walk(tree):
        if isinstance(loop, ast.For) and loop.lineno <= number <= (loop.iter.end_lineno or 0):
            return any(isinstance(each, ast.Break | ast.Return | ast.Raise) for each in ast.walk(loop))
    return True
