"""Waits for a key in etcd: reads it, watches it, and reads it again if etcd has changed in between.

A watch "from revision R" would need no second read. But if R is already in the past, etcd serves the watch from a queue
that it handles only every 100 ms. So the watch is opened for future changes only, and etcd's confirmation says at which
revision it begins. If anything in etcd has changed since the first read, the key is read again.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from aetcd import rpc
from torch.distributed import DistNetworkError, DistStoreError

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
        """Interrupt all present and future waits of the store."""
        self._fired = True
        for watch in list(self._watches):
            watch.close()

    @contextmanager
    def ending(self, watch: Watch) -> Iterator[Watch]:
        """Close the watch after the block, or at `fire`. Raises DistStoreError if `fire` was already called."""
        self._watches.append(watch)
        try:
            if self._fired:
                raise DistStoreError("the wait was interrupted")
            yield watch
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
    """Wait until there is a key in the range, and return whether there was one before the deadline.

    Args:
        session: The run.
        first: The first key of the range.
        end: The key after the last one, or empty for `first` alone.
        deadline: Until when to wait.
        missing_at: A revision at which there was no such key; 0: none is known.
        interrupt: Ends the wait with DistStoreError.

    Raises:
        DistNetworkError: At the deadline, if etcd has not answered for long.
        Refused: etcd does not allow it.
    """
    look = rpc.RequestOp(request_range=rpc.RangeRequest(key=first, range_end=end, count_only=True))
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
                with (interrupt or Interrupt()).ending(
                    Watch(
                        session.cluster,
                        session.lease,
                        first,
                        end,
                        limit=min(deadline.left_to_wait(), SLICE),
                        deadline=deadline,
                    )
                ) as opened:
                    if opened.revision() > missing_at and is_there():
                        return True
                    answered = deadline.left()
                    try:
                        # A member that is behind tells of puts from before the look. Those keys may have been deleted
                        # since.
                        while all(revision <= missing_at for _, revision in opened.puts()):
                            pass
                        return True
                    except TimeoutError:
                        missing_at = 0
                if deadline.left_to_wait() <= 0.01:
                    return False
        except TimeoutError:
            return False  # too little was left for a watch
        except Unanswered:
            pass
        except DistNetworkError as error:  # of the look, which used up all the time
            if session.lost:
                raise
            unanswered = error
        missing_at = 0
    if answered is not None and answered - deadline.left() < 2 * SLICE:
        return False
    raise unanswered or session.cluster.unreachable(deadline)
