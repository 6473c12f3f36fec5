"""Addresses of stores: `host:port`, `etcd://host:2379,…/run`, `file:///path`.

The part before `://` names the kind of store, which parses the rest. Without it, the address is that of a TCPStore
server.
"""

import ipaddress
import re
from dataclasses import dataclass

from coxless.stores.kinds import Address, StoreKind, address_forms, kind_named, registered_scheme

_HOST = re.compile(r"[A-Za-z0-9._-]{1,253}")


@dataclass(frozen=True, slots=True)
class TcpAddress:
    """Where a TCPStore server listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_local(self) -> bool:
        """Whether the host is "localhost" or a loopback IP address. False for this machine's own name."""
        return is_loopback(self.host)


def normalized(address: str) -> str:
    """Return the address without surrounding space, and with its scheme spelled as registered ("TCP" becomes "tcp").

    Trailing slashes are removed too, unless the address has a query string.
    """
    address = address.strip()
    scheme, separator, rest = address.partition("://") if "://" in address else ("", "", address)
    if "?" not in rest:  # else the slash belongs to an option
        rest = rest.rstrip("/") or rest
    return f"{registered_scheme(scheme)}://{rest}" if separator else rest


def kind_at(address: str) -> StoreKind:
    """Return the `StoreKind` (adapter) for the address's scheme, "tcp" if it has none. Raises ValueError if unknown."""
    scheme, separator, _ = normalized(address).partition("://")
    kind = kind_named(scheme if separator else "tcp")
    if kind is None:
        raise not_an_address(address, f"it has the form {address_forms()}")
    return kind


def parse(address: str) -> Address:
    """Parse the address of a store of any kind. Raises ValueError, whose message contains no password."""
    return kind_at(address).parse(normalized(address))


def is_local(address: str) -> bool:
    """Whether the store at `address` is reached over loopback, judged by the text alone.

    False for this machine's own name, for file://, which other machines may see too, and for an invalid address.
    """
    try:
        return parse(address).is_local
    except ValueError:
        return False


def redacted(address: str) -> str:
    """Return the address without its user, password and query string, for messages and logs.

    Everything between the scheme and the last "@" counts as the login, even if that "@" is in the query string.
    """
    # Split at the last @: a password may contain a question mark, a line end, or what looks like a scheme.
    head, _, rest = address.rpartition("@")
    scheme = re.match(r"[A-Za-z0-9+.-]{1,20}://", head)
    return f"{scheme.group() if scheme else ''}{rest}".partition("?")[0]


# --- helpers for the subclasses of StoreKind


def not_an_address(address: str, why: str) -> ValueError:
    """Return a ValueError that rejects `address` for the reason `why`.

    The message omits the address's login and query string, but has `why` as it is: keep passwords out of that.
    """
    return ValueError(f"{redacted(address)!r} is not the address of a store: {why}")


def host_and_port(text: str, default: int | None = None) -> TcpAddress | None:
    """Parse "host:port" or "[v6]:port", or return None if the text is neither.

    `default` is the port for a text without one. If it is None, the port is required.
    """
    if default is not None and (text.endswith("]") or ":" not in text):
        text = f"{text}:{default}"
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        if not _is_v6(host):
            return None
    elif not _HOST.fullmatch(host):
        return None
    if not colon or not re.fullmatch("[0-9]{1,5}", port) or not 0 < int(port) < 65536:
        return None
    return TcpAddress(host, int(port))


def is_loopback(host: str) -> bool:
    """Whether `host` is "localhost", an IPv4 address that begins with 127, or ::1. No name is resolved."""
    if _is_v6(host):
        return ipaddress.IPv6Address(host) == ipaddress.IPv6Address("::1")
    return host.lower() == "localhost" or re.fullmatch(r"127(\.[0-9]+)+", host) is not None


def _is_v6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True
