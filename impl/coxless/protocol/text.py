"""Encodes user text, such as an error message, for the store (which holds only ASCII) and for a terminal."""

import contextlib
import json
import re

# C0, DEL and C1; the separators of lines and paragraphs; what overrides the direction of text; lone surrogates.
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str, *, lines: bool = False) -> str:
    r"""Return the text with its control characters escaped, as in `\x1b`, so that it is safe to print on a terminal.

    Non-ASCII letters are kept. If `lines` is true, line feeds are kept too.
    """
    return _CONTROL.sub(lambda found: "\n" if lines and found[0] == "\n" else ascii(found[0])[1:-1], text)


def encode_text(text: str) -> str:
    """Encode text for the store: as an ASCII JSON string if it is not ASCII or starts with a quote, else unchanged."""
    return text if text.isascii() and not text.startswith('"') else json.dumps(text)


def decode_text(stored: str) -> str:
    """Decode text from the store: a JSON string is unquoted, and any other text is returned as it is.

    This is the inverse of `encode_text`, and also reads the plain text that earlier releases wrote.
    """
    if stored.startswith('"'):
        with contextlib.suppress(ValueError):
            return str(json.loads(stored))
    return stored
