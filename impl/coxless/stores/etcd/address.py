"""The address of a run (one job's keys) in etcd: `etcd://[user:password@]host[:2379],…/run[?name=value&…]`."""

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote

from coxless.stores.address import host_and_port, is_loopback, normalized, not_an_address

PORT = 2379
DEFAULT_LEASE = 60
"""How long (s) the keys of a run outlive its last process."""
SHORTEST_LEASE = 2  # etcd itself grants no shorter one
LONGEST_LEASE = 7 * 24 * 3600
_RUN = re.compile(r"[A-Za-z0-9._-]{1,200}")


@dataclass(frozen=True, slots=True)
class EtcdAddress:
    """A parsed etcd:// address: the cluster's members, the run's name, and the login and TLS options.

    `str()` and `repr()` contain no secret.
    """

    endpoints: tuple[str, ...]
    """host:port of each etcd member that the address lists."""
    run: str
    """The name of the job's key namespace. All processes that give the same name share their keys."""
    user: str = ""
    password: str = field(default="", repr=False)
    ca: str = ""
    """The file of the certificate authority. If any of `ca`, `cert` and `key` is set, TLS is used."""
    cert: str = ""
    key: str = ""
    lease: int = DEFAULT_LEASE
    """The seconds for which the keys of the run outlive its last process."""

    @property
    def tls(self) -> bool:
        """Whether the connection is TLS."""
        return bool(self.ca or self.cert or self.key)

    @property
    def is_local(self) -> bool:
        """Whether all etcd endpoints in the address are on this machine's loopback interface."""
        return all(is_loopback(endpoint.rpartition(":")[0].strip("[]")) for endpoint in self.endpoints)

    def __str__(self) -> str:
        return f"etcd://{','.join(self.endpoints)}/{self.run}"


def parse_etcd(address: str) -> EtcdAddress:
    """Parse an address that begins with etcd://. Raises ValueError, whose message contains no password."""
    body, _, query = normalized(address).removeprefix("etcd://").partition("?")
    if "@" in query:  # the text before it may be half of a password
        raise not_an_address(address, "a question mark in a password is written %3F, an @ in an option %40")
    # Split at the last @ and the first slash after it, so that no message shows the part of a password after an
    # unescaped slash as a run.
    login, _, rest = body.rpartition("@")
    members, _, run = rest.partition("/")
    user, _, password = map(unquote, login.partition(":"))
    endpoints = []
    for member in members.split(","):
        found = host_and_port(member.strip(), PORT)
        if found is None:
            raise not_an_address(
                address, f"{member!r} is no member of etcd: each is host:2379, with commas between them"
            )
        endpoints.append(str(found))
    run = unquote(run.rstrip("/"))
    if not _RUN.fullmatch(run):
        raise not_an_address(
            address,
            f"{run!r} names no run: give each job a name of its own after the members, of letters, digits and ._- , "
            "as in etcd://host:2379/job-17",
        )
    options = _options(address, query)
    if bool(options.get("cert")) != bool(options.get("key")):
        raise not_an_address(address, "cert= and key= are needed together")
    if login and not (user and password):
        raise not_an_address(
            address, "a login has the form user:password@, with %-escapes for special characters in either"
        )
    lease = options.pop("lease", str(DEFAULT_LEASE))
    if not re.fullmatch("[0-9]{1,7}", lease) or not SHORTEST_LEASE <= int(lease) <= LONGEST_LEASE:
        raise not_an_address(address, f"lease={lease} must be whole seconds from {SHORTEST_LEASE} to {LONGEST_LEASE}")
    return EtcdAddress(tuple(dict.fromkeys(endpoints)), run, user, password, lease=int(lease), **options)


def _options(address: str, query: str) -> dict[str, str]:
    try:
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=True) if query else []
    except ValueError:
        raise not_an_address(address, "after the question mark it has name=value, with & between them") from None
    options: dict[str, str] = {}
    for name, value in pairs:
        if name not in ("ca", "cert", "key", "lease"):
            raise not_an_address(address, f"it has no option {name!r}; there are ca, cert, key and lease")
        if name in options or not value:
            raise not_an_address(address, f"{name}= is given {'twice' if name in options else 'without a value'}")
        options[name] = value
    return options
