"""Encodes user text, such as an error message, for the store (which holds only ASCII) and for a terminal."""

import contextlib
import json
import re

# C0, DEL and C1; the separators of lines and paragraphs; what overrides the direction of text; lone surrogates.
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str, *, lines: bool = False) -> str:
    r"""The text with its control characters spelled out, as in `\x1b`, so that a terminal shows and does not obey them.

    Letters of all scripts stay as they are. `lines`: line feeds stay, too.
    """
    return _CONTROL.sub(lambda found: "\n" if lines and found[0] == "\n" else ascii(found[0])[1:-1], text)


def encode_text(text: str) -> str:
    """Encode text as ASCII: unchanged if that is unambiguous, else as a JSON string."""
    return text if text.isascii() and not text.startswith('"') else json.dumps(text)


def decode_text(stored: str) -> str:
    """Undo `encode_text`. Any other text, such as what an earlier release wrote, is returned as it is."""
    if stored.startswith('"'):
        with contextlib.suppress(ValueError):
            return str(json.loads(stored))
    return stored
