"""Learns when barriers open, through one etcd watch for all barriers of a session, which is started in advance.

A watch for a single barrier would often be late. If something else is written to etcd while a watch is being set up,
etcd serves the watch from a queue that it handles only every 100 ms, and some rank always writes while others are at a
barrier. Such a watch would also cost the client and etcd more than the barrier itself.

The watch may fail, or its member may stop answering. So only a reported opening counts, and silence proves nothing.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from coxless.stores.etcd.cells import Layout
from coxless.stores.etcd.cluster import Cluster, Deadline, Refused, Unanswered
from coxless.stores.etcd.watch import Watch


class Expectation:
    """One caller that waits for the opening of one barrier."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._opened_at = 0
        self.covered_since = 0
        """The watch sees every opening after this revision. 0: it may miss some. Set by `Openings`."""

    def opened(self, revision: int) -> None:
        """Record that the barrier was opened at this etcd revision, and wake the thread that waits for it."""
        with self._changed:
            self._opened_at = max(self._opened_at, revision)
            self._changed.notify()

    def broken(self) -> None:
        """Record that the etcd watch on the barrier has ended, and wake the thread that waits for the barrier."""
        with self._changed:
            self.covered_since = 0
            self._changed.notify()

    def wait(self, revision: int, seconds: float) -> bool:
        """Wait at most `seconds` for the etcd watch to report that the barrier was opened after the etcd `revision`.

        Returns:
            Whether it reported that. False at once if the watch might miss the opening: it has ended, or began after
            `revision`, or etcd had not confirmed it when this object was made.
        """
        until = time.monotonic() + seconds
        with self._changed:
            while self._opened_at <= revision:
                left = until - time.monotonic()
                if left <= 0 or not 0 < self.covered_since <= revision:
                    return False
                self._changed.wait(left)
            return True


class Openings:
    """The watch for the openings of all barriers of one session."""

    def __init__(self, cluster: Cluster, layout: Layout, lease: int) -> None:
        self._cluster = cluster
        self._layout = layout
        self._lease = lease
        self._lock = threading.Lock()
        self._expected: dict[bytes, list[Expectation]] = {}
        self._watch: Watch | None = None
        self._since = 0

    @contextmanager
    def expected(self, key: bytes, deadline: Deadline) -> Iterator[Expectation]:
        """Yield an object with which to wait until a barrier opens, which is when the etcd key `key` is written.

        The shared etcd watch is started if needed. Entering the block waits only for a login, at most until `deadline`.
        """
        expectation = Expectation()
        with self._lock:
            if self._watch is None or self._watch.member != self._cluster.current:
                self._begin(deadline)
            expectation.covered_since = self._since
            self._expected.setdefault(key, []).append(expectation)
        try:
            yield expectation
        finally:
            with self._lock:
                rest = self._expected[key]
                rest.remove(expectation)
                if not rest:
                    del self._expected[key]

    def distrust(self) -> None:
        """End the shared etcd watch, as when it seems to have missed a barrier's opening. `expected` restarts it."""
        with self._lock:
            self._end()

    # --- with the lock held

    def _begin(self, deadline: Deadline) -> None:
        self._end()
        root = self._layout.openings
        try:
            self._watch = Watch(self._cluster, self._lease, root, root[:-1] + b"0", limit=None, deadline=deadline)
        except Unanswered, Refused:  # then each caller asks etcd itself, and gets the error
            return
        threading.Thread(target=self._listen, args=(self._watch,), name="coxless-etcd-barriers", daemon=True).start()

    def _end(self) -> None:
        watch, self._watch, self._since = self._watch, None, 0
        if watch is not None:
            watch.close()
            for expectations in self._expected.values():
                for expectation in expectations:
                    expectation.broken()

    # --- in the thread of one watch

    def _listen(self, watch: Watch) -> None:
        try:
            since = watch.revision()
            with self._lock:
                if self._watch is watch:
                    self._since = since
            while True:
                for key, revision in watch.puts():
                    with self._lock:
                        expectations = list(self._expected.get(key, ())) if self._watch is watch else []
                    for expectation in expectations:
                        expectation.opened(revision)
        except Unanswered, Refused, TimeoutError:
            with self._lock:
                if self._watch is watch:
                    self._end()
