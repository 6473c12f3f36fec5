"""The token that the launchers of a job share.

A launcher reads it once, at its start, and ignores space around it. An empty token, an unreadable file, and different
tokens in the two variables are errors. Checkpoints do not depend on it. In a new job, the token of the endpoint's
launcher counts, or with `--store` that of the first launcher to come. SECURITY.md says what it protects.
"""

import hmac
import json
import logging
import os
import re
import stat
from collections.abc import Mapping
from enum import StrEnum

from coxless.errors import CoxlessError
from coxless.protocol.text import printable
from coxless.protocol.variables import AUTH_TOKEN, AUTH_TOKEN_PATH, path_variable, variable

logger = logging.getLogger(__name__)

_SHORT = 16
"""A token with fewer bytes gets a warning: an eavesdropper on the handshake can test guesses offline."""
_LONGEST = 4096
"""Bytes of a token's file."""
_A_NEW_ONE = "such as the output of `openssl rand -hex 32`"


class AuthToken:
    """A key for HMAC-SHA256. No text made of this object shows it."""

    def __init__(self, key: bytes) -> None:
        self._keyed = hmac.new(key, digestmod="sha256")

    def proof(self, *statement: object) -> str:
        """The HMAC of these JSON values."""
        mac = self._keyed.copy()
        mac.update(json.dumps(statement).encode())
        return mac.hexdigest()

    def accepts(self, proof: object, *statement: object) -> bool:
        """Whether another launcher's proof is that of the statement. It compares in constant time."""
        return isinstance(proof, str) and proof.isascii() and hmac.compare_digest(proof, self.proof(*statement))


class Mismatch(StrEnum):
    """How a caller's token differs from the job's."""

    MISSING = f"needs a token, and this launcher has none: set {AUTH_TOKEN} or {AUTH_TOKEN_PATH} as on that machine"
    WRONG = f"has another token than this launcher: set {AUTH_TOKEN} or {AUTH_TOKEN_PATH} as on that machine"
    UNEXPECTED = (
        f"has no token, and this launcher has one: unset {AUTH_TOKEN} and {AUTH_TOKEN_PATH} here, or start all "
        "machines with the token"
    )


class TokenMismatchError(ConnectionError):
    """The called launcher lives, but the two do not share a token."""

    def __init__(self, address: str, mismatch: Mismatch, run: str = "") -> None:
        super().__init__(f"the job at {printable(address)} {mismatch}")
        self.mismatch = mismatch
        self.run = run
        """The run that the called launcher claims to be in."""


class NotAdmittedError(CoxlessError):
    """A newcomer ends because of its token."""

    def __init__(self, cause: TokenMismatchError) -> None:
        super().__init__(f"{cause}. A separate job needs its own endpoint or store")


def read_token(environ: Mapping[str, str]) -> AuthToken | None:
    """The token without the space around it; None if neither variable exists. Raises ValueError."""
    text, path = variable(AUTH_TOKEN, environ), path_variable(AUTH_TOKEN_PATH, environ)
    given = set() if text is None else {os.fsencode(text)}
    if path is not None:
        given.add(_read_file(path))
    if len(given) > 1:
        raise ValueError(f"{AUTH_TOKEN} and the file of {AUTH_TOKEN_PATH} hold different tokens: unset one of them")
    if given:
        if len(key := given.pop()) < _SHORT:
            logger.warning("the token is short enough to be guessed: give %d bytes or more, %s", _SHORT, _A_NEW_ONE)
        return AuthToken(key)
    for name, wanted in ((AUTH_TOKEN, "a token"), (AUTH_TOKEN_PATH, "a file with a token")):
        if name in environ:  # other blank variables count as unset, but a failed `$(cat FILE)` must not open the job
            raise ValueError(f"{name} is empty: give {wanted}, {_A_NEW_ONE}, or unset it to run without one")
    return None


def _read_file(path: str) -> bytes:
    may_be_a_token = re.fullmatch(r"[\w+=-][\w+=/-]{15,}\s*", path) and not os.path.exists(path.partition("/")[0])
    named = f"the file of {AUTH_TOKEN_PATH}" if may_be_a_token else f"{AUTH_TOKEN_PATH}={path!r}"
    way_out = f"name a file that holds the token, or put the token itself into {AUTH_TOKEN}"
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):  # a pipe could block for ever
            raise ValueError(f"{named} is not a regular file: {way_out}")
        with open(path, "rb") as file:
            content = file.read(_LONGEST + 1)
    except OSError as error:
        raise ValueError(f"{named} cannot be read ({error.strerror}): {way_out}") from None
    if len(content) > _LONGEST:
        raise ValueError(f"{named} has more than {_LONGEST} bytes: {way_out}")
    if not content.strip():
        raise ValueError(f"{named} is empty: write a token into it, {_A_NEW_ONE}")
    return content.strip()
