"""Whether a launcher belongs to a job: it has to agree with all that the job's first machines had in common.

That is the script's path, its arguments and the checkpoint folder. An argument that differed among those machines, such
as `--node-rank`, may have any value. While only one machine has run, other arguments get only a warning.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import xxhash

Line = tuple[tuple[str, str], ...]
"""The name of each part of a command line, with a digest of its value, which may be a credential."""
SCRIPT, DIRECTORY, FOLDER = "the script", "the script's folder", "the checkpoint folder"
_OPTION = re.compile(r"(--[A-Za-z][\w.-]{0,39})(?:=|$)|(-[A-Za-z])", re.ASCII)
_ASSIGNMENT = re.compile(r"[+~]{0,2}([A-Za-z][\w.]{0,39})=[^=]", re.ASCII)
_MOST = 100
"""The names beyond so many share one digest."""


class Identity(NamedTuple):
    """What the machines of a job have in common."""

    common: Line
    varying: tuple[str, ...] | None
    """The names that differ by machine. None: only one machine has run, so any argument may."""


def line_of(directory: str, script: str, arguments: Sequence[str], folder: str) -> Line:
    """A launcher's line. The order of the options does not count, nor whether `=` precedes a value."""
    values = defaultdict(list, {SCRIPT: [script], DIRECTORY: [directory], FOLDER: [folder]})
    for name, value in _named(arguments):
        values[name if name in values or len(values) < _MOST else "the last arguments"].append(value)
    return tuple((name, xxhash.xxh3_64_hexdigest(ascii(each).encode())) for name, each in values.items())


def _named(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    option, positionals = "", 0
    for word in arguments:
        if found := _OPTION.match(word):
            option = f"the argument {found[1] or found[2]}"
            yield from ((option, each) for each in (option, word[found.end() :]) if each)
        elif found := _ASSIGNMENT.match(word):
            yield f"the argument {found[1]}", word
        elif option:
            yield option, word
        else:
            positionals += 1
            yield f"argument {positionals}", word


def identity_of(lines: Sequence[Line], known: Identity | None = None) -> Identity:
    """That of a job whose start has these lines. The first start of several machines settles it."""
    if known is not None and known.varying is not None:
        return known
    if len(lines) == 1:
        return Identity(tuple(each for each in lines[0] if each[0] in (SCRIPT, FOLDER)), None)
    common = set(lines[0]).intersection(*lines)
    varying = {each[0] for line in lines for each in line if each not in common}
    return Identity(tuple(sorted(common)), tuple(sorted(varying)))


def refusal(identity: Identity | None, line: Line) -> str:
    """Why a launcher with this line cannot take part; "" if it can."""
    if identity is None:
        return ""
    common, own = dict(identity.common), dict(line)
    compared = common.keys() if identity.varying is None else (common | own).keys() - set(identity.varying)
    if not (names := sorted(name for name in compared if common.get(name) != own.get(name))):
        return ""
    names.sort(key=lambda each: each not in (SCRIPT, DIRECTORY, FOLDER))
    return (
        f"it differs from the job's machines in {', '.join(names[:5])}. Run the job's own command, or give another "
        "experiment a --run-id and a store of its own"
    )
