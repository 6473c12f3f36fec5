"""How the doctors of several hosts find each other in the store, and tell each other their facts.

All keys begin with `coxless_doctor/`. None of them is a key of a crew, so a job can use the store meanwhile. A doctor
counts as present only once its counter was seen to grow: what a killed one has left misleads nobody.
"""

import json
import math
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from torch.distributed import Store

from coxless.cli.doctor.findings import Host, all_here
from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.protocol.operations import ConnectionBroken
from coxless.runtime.run_identity import digest_of
from coxless.stores.connection import Connection, LazyConnection, quiet_connection
from coxless.stores.torch_stores import address

PREFIX = "coxless_doctor/"
SILENCE = 20.0
"""A doctor whose counter has not grown for so long (s) is gone, and so is a store that does not answer."""
_BEAT = 0.5
_POLL = 0.1
_NOTICE_AFTER = 5.0
_LEAVING = 5.0
"""How long (s) deleting the keys may wait for the store."""
_HOSTS, _HELLO, _COUNTER = "hosts", "hello", "counter"


class Board:
    """This doctor's place in the store. The methods raise StoreUnreachableError."""

    def __init__(self, store: Store, me: Host, meeting: str) -> None:
        """meeting: a name that the doctors of one job have in common."""
        self.me = me
        self.hosts = [me]
        """Those that are present, by rank."""
        self.lost: list[Host] = []
        """Those that were, and have not answered since."""
        self._prefix = f"{PREFIX}{digest_of(meeting)}/"
        self._store = store
        self._connection = quiet_connection(store, self._prefix)
        self._patience = SILENCE
        self._topics = [_HELLO]
        self._counters: dict[str, tuple[str | None, float]] = {}
        """By nonce: the last value that was read, and since when it is that."""
        self._closed = threading.Event()
        self._beating = threading.Thread(target=self._beat, name="coxless-doctor", daemon=True)
        self._beating.start()

    @property
    def crew_prefix(self) -> str:
        """For a PrefixStore in which the ranks of these hosts are alone."""
        return self._prefix + digest_of("".join(host.nonce for host in self.hosts))

    def gather(self, limit: float, notice: Callable[[str], None]) -> None:
        """Wait for the other hosts, for at most `limit` seconds. `notice` is told once if that takes a while."""
        deadline, notice_at = time.monotonic() + limit, time.monotonic() + _NOTICE_AFTER
        self.post(_HELLO, self.me._asdict())
        first_seen: dict[str, str | None] = {}
        while True:
            nonces = set((self._read(_HOSTS) or "").split(",")) - {""}
            if self.me.nonce not in nonces:  # also later: a doctor that ends deletes the list
                self.ask(lambda connection: connection.append(_HOSTS, f"{self.me.nonce},"))
            for nonce in nonces - {host.nonce for host in self.hosts}:
                counter = self._read(f"{nonce}/{_COUNTER}")
                if first_seen.setdefault(nonce, counter) != counter:
                    with suppress(TypeError, ValueError):  # it has ended meanwhile, or is of another version
                        self.hosts = sorted([*self.hosts, Host(**json.loads(self._read(f"{nonce}/{_HELLO}") or ""))])
            if all_here(self.hosts) or time.monotonic() > deadline:
                return
            if time.monotonic() > notice_at:
                notice_at = math.inf
                notice(f"waiting for the other hosts, for at most {limit:g} s")
            time.sleep(_BEAT / 2)

    def post(self, topic: str, facts: object) -> None:
        """Tell the others."""
        self._topics.append(topic)

        def write(connection: Connection) -> None:
            connection.set(f"{self.me.nonce}/{topic}", json.dumps(facts))
            connection.ping()

        self.ask(write)

    def posted(self, topic: str, hosts: Iterable[Host]) -> dict[Host, Any]:
        """What these hosts have told so far. Those that are gone move to `lost`."""
        found = {}
        for host in hosts:
            gone = self._is_gone(host)  # first: it may tell, and end, between the two reads
            if (text := self._read(f"{host.nonce}/{topic}")) is not None:
                found[host] = json.loads(text)
            elif gone:
                self._lose(host)
        return found

    def exchange(self, topic: str, facts: object, limit: float) -> dict[Host, Any]:
        """Tell the others, and return what all have told, as JSON has it. Who takes over `limit` seconds is lost."""
        self.post(topic, facts)
        deadline = time.monotonic() + limit
        found: dict[Host, Any] = {}
        while True:
            late = time.monotonic() > deadline
            found |= self.posted(topic, [host for host in self.hosts if host not in found])
            awaited = [host for host in self.hosts if host not in found]
            if late or not awaited:
                for host in awaited:
                    self._lose(host)
                return dict(sorted(found.items()))
            time.sleep(_POLL + len(awaited) / 200)

    def delete_all(self, prefix: str) -> None:
        """Delete the keys under a `crew_prefix`."""

        def delete(connection: Connection) -> None:
            with connection.within(prefix + "/"):
                for key in connection.list_keys():
                    connection.delete(key)

        self.ask(delete)

    def hurry(self) -> None:
        """The doctor ends: from now on a store that does not answer is not waited for long."""
        self._patience = min(self._patience, _LEAVING)

    def close(self, *, last: bool) -> None:
        """Delete this doctor's keys, if the store answers. last: wait a while until the others have done so."""
        self._closed.set()
        self._beating.join(_LEAVING)
        self.hurry()
        deadline = time.monotonic() + _LEAVING

        def delete(connection: Connection) -> None:
            for key in (_HOSTS, *(f"{self.me.nonce}/{topic}" for topic in (*self._topics, _COUNTER))):
                connection.delete(key)

        with suppress(CoxlessError):
            self.ask(delete)
            while last and time.monotonic() < deadline and any(self._read(f"{h.nonce}/{_COUNTER}") for h in self.hosts):
                time.sleep(_POLL)
        self._connection.close()

    def ask[T](self, question: Callable[[Connection], T]) -> T:
        """Call `question` until the store has answered it."""
        connection, deadline = self._connection, time.monotonic() + self._patience
        try:
            while time.monotonic() <= deadline:
                if connection.broken:
                    connection.reconnect(deadline)
                    self._counters = {}  # the others were not silent: nobody could hear them
                with suppress(ConnectionBroken):
                    return question(connection)
                time.sleep(_POLL)
            raise StoreUnreachableError(f"the store at {address(self._store)} breaks off every request")
        except StoreUnreachableError:
            self._patience = _POLL
            raise

    def _read(self, key: str) -> str | None:
        return self.ask(lambda connection: connection.read(key))

    def _is_gone(self, host: Host) -> bool:
        if host == self.me:
            return False
        counter, now = self._read(f"{host.nonce}/{_COUNTER}"), time.monotonic()
        if self._counters.get(host.nonce, ("", now))[0] != counter:
            self._counters[host.nonce] = (counter, now)
        return counter is None or now - self._counters[host.nonce][1] > SILENCE

    def _lose(self, host: Host) -> None:
        if host in self.hosts and host != self.me:
            self.hosts = [each for each in self.hosts if each != host]
            self.lost.append(host)

    def _beat(self) -> None:
        lazy, count = LazyConnection(lambda: quiet_connection(self._store, self._prefix), 1.0), 0
        while not self._closed.is_set():
            with suppress(ConnectionBroken, CoxlessError, RuntimeError):  # the other connection reports it
                connection = lazy.get()
                count += 1
                connection.set(f"{self.me.nonce}/{_COUNTER}", str(count))
                connection.ping()
            self._closed.wait(_BEAT)
        lazy.close()
