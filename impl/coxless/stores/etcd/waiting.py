"""Waits for a key in etcd: reads it, watches it, and reads it again if etcd has changed in between.

A watch "from revision R" would need no second read. But if R is already in the past, etcd serves the watch from a queue
that it handles only every 100 ms. So the watch is opened for future changes only, and etcd's confirmation says at which
revision it begins. If anything in etcd has changed since the first read, the key is read again.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from torch.distributed import DistNetworkError, DistStoreError

from coxless.stores.etcd.cells import read
from coxless.stores.etcd.cluster import Deadline, Unanswered
from coxless.stores.etcd.session import Session
from coxless.stores.etcd.watch import Watch

SLICE = 3.0
"""After this many seconds without an event, a watch is replaced by another read, which moves to another member if this
one no longer answers."""


class Interrupt:
    """Lets another thread end the waits of a store, the present ones and all later ones."""

    def __init__(self) -> None:
        self._fired = False
        self._watches: list[Watch] = []

    def fire(self) -> None:
        """Make the store's present and future waits for keys raise DistStoreError. Barriers are not interrupted."""
        self._fired = True
        for watch in list(self._watches):
            watch.close()

    @contextmanager
    def ending(self, watch: Watch) -> Iterator[None]:
        """Close `watch` after the block, or earlier if another thread interrupts it with `fire`.

        Raises DistStoreError if `fire` was already called.
        """
        self._watches.append(watch)
        try:
            if self._fired:
                raise DistStoreError("the wait was interrupted")
            yield
        finally:
            self._watches.remove(watch)
            watch.close()


def wait_until_there(
    session: Session,
    first: bytes,
    end: bytes,
    deadline: Deadline,
    *,
    missing_at: int = 0,
    interrupt: Interrupt | None = None,
) -> bool:
    """Wait until a key exists in a range of etcd keys, and return whether one did before the deadline.

    Args:
        session: This process's connection to etcd, with the lease of the job's keys.
        first: The first key of the range.
        end: The exclusive end of the range, or empty for `first` alone.
        deadline: Until when to wait.
        missing_at: An etcd revision at which the range was empty, which saves the first read; 0: none is known.
        interrupt: Lets another thread end the wait with DistStoreError.

    Raises:
        DistNetworkError: The job's keys are lost. Or, at the deadline, etcd has never answered, or not in the last
            `2 * SLICE` seconds.
        Refused: etcd does not allow the read or the watch.
    """
    look = read(first, end, count_only=True)
    answered = deadline.left() if missing_at else None
    unanswered: DistNetworkError | None = None

    def is_there() -> bool:
        nonlocal missing_at, answered
        (response,), missing_at = session.read([look], deadline)
        answered = deadline.left()
        return bool(response.response_range.count)

    for _ in session.cluster.attempts(deadline):
        try:
            while True:
                if not missing_at and is_there():
                    return True
                if deadline.left_to_wait() <= 0:
                    return False
                limit = min(deadline.left_to_wait(), SLICE)
                watch = Watch(session.cluster, session.lease, first, end, limit=limit, deadline=deadline)
                with (interrupt or Interrupt()).ending(watch):
                    if watch.revision() > missing_at and is_there():
                        return True
                    answered = deadline.left()
                    try:
                        # A lagging member reports puts from before the last read. Ignore them: those keys may have been
                        # deleted since.
                        while all(revision <= missing_at for _, revision in watch.puts()):
                            pass
                        return True
                    except TimeoutError:
                        missing_at = 0
                if deadline.left_to_wait() <= 0.01:
                    return False
        except TimeoutError:
            return False  # too little time was left for a watch
        except Unanswered:
            pass
        except DistNetworkError as error:  # from the read, which used up all the time
            if session.lost:
                raise
            unanswered = error
        missing_at = 0
    if answered is not None and answered - deadline.left() < 2 * SLICE:
        return False
    raise unanswered or session.cluster.unreachable(deadline)
