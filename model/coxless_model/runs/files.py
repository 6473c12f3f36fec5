"""Reads a JSON file as people and their tools save it, within limits.

Everything here raises Unreadable, whose message is to follow the name of the file.
"""

import json
import os
import re
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

MOST_BYTES = 128 << 20
MOST_DEPTH = 64
"""Of arrays and objects within each other. The states of the models need less than half of it."""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


class Unreadable(ValueError):
    """The message says what is wrong with the file."""


def printable(text: str) -> str:
    """The text with escapes in place of the characters that a terminal would obey. Lines and tabs stay."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text.replace("\r\n", "\n"))


def read_text(path: Path) -> str:
    """The text of a file or a pipe, in UTF-8, UTF-16 or UTF-32, with or without a byte order mark."""
    data = read_bytes(path)
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise Unreadable(
            f"is not UTF-8 text (byte {data[error.start]:#04x} at offset {error.start}): save it as UTF-8, uncompressed"
        ) from None


def read_bytes(path: Path) -> bytes:
    """The contents of a file or a pipe."""
    too_large = f"and the limit is {MOST_BYTES >> 20} MiB: check that it is the right file, or record a shorter run"
    try:
        # A blocking open would wait for ever at a FIFO without a writer.
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            os.set_blocking(file.fileno(), True)
            about = os.fstat(file.fileno())
            if about.st_size > MOST_BYTES:
                raise Unreadable(f"has {about.st_size:,} bytes, {too_large}")
            data = file.read() if stat.S_ISREG(about.st_mode) else file.read(MOST_BYTES + 1)
    except IsADirectoryError:
        raise Unreadable("is a folder: name a file in it") from None
    except OSError as error:
        raise Unreadable(f"cannot be read: {error.strerror}") from None
    if len(data) > MOST_BYTES:
        raise Unreadable(f"has more than {MOST_BYTES:,} bytes, {too_large}")
    if not data and stat.S_ISFIFO(about.st_mode):
        raise Unreadable("is a pipe to which nothing is written: start the writer first, or name a file")
    return data


def parse(text: str, object_hook: Callable[[dict[str, Any]], Any] | None = None) -> Any:
    """The JSON value in a text."""
    too_deep = Unreadable(f"is nested more than {MOST_DEPTH} levels deep: check that it is the right file")
    try:
        whole = json.loads(text.removeprefix("\ufeff"), object_hook=object_hook, parse_float=_number)
        json.dumps(whole, ensure_ascii=False).encode()  # half a surrogate pair is JSON, and no text
    except json.JSONDecodeError as error:
        raise Unreadable(f"is not JSON (line {error.lineno}, column {error.colno}: {error.msg})") from None
    except ValueError:
        raise Unreadable("is not JSON (a number or a character that there is not)") from None
    except RecursionError:
        raise too_deep from None
    level = [whole] if isinstance(whole, dict | list) else []
    for _ in range(MOST_DEPTH):
        parts = (part for each in level for part in (each.values() if isinstance(each, dict) else each))
        level = [part for part in parts if isinstance(part, dict | list)]
    if level:
        raise too_deep
    return whole


def _number(text: str) -> float:
    """Tools that know only one type of number write 3 as 3.0."""
    number = float(text)
    return int(number) if number.is_integer() and abs(number) < 2**53 else number
