"""Passes a supervisor's events on to the log, the recording and the caller's callback."""

import logging
import threading
import time
from collections.abc import Callable

from coxless.events import happened
from coxless.launcher.events import Event, Kind
from coxless.runtime.recording import Recorder

logger = logging.getLogger(__name__)


class EventLog:
    """Any thread may report. The callback gets one event at a time."""

    def __init__(self, on_event: Callable[[Event], None] | None) -> None:
        self.recorder: Recorder | None = None
        self._on_event = on_event
        self._reporting = threading.RLock()  # reentrant: `on_event` may call a method that reports an event

    def report(self, event: Event) -> None:
        """Log and record an event of a rank, the store or the run, and pass it to the callback."""
        fields = {name: getattr(event, name) for name in ("pid", "restarts", "code", "signal", "detail")}
        happened(event.name, logger, logging.DEBUG, "%s", event, rank=event.rank, **fields)
        if self.recorder is not None:
            self.recorder.event(str(event.kind), event.rank, **fields)
        self._tell(event)

    def report_savepoints(self, name: str, rank: int | None, detail: str, **fields: object) -> None:
        """Report an event of the extension. `name` is one of `coxless.events.EVENTS`."""
        event = Event(Kind.SAVEPOINTS, time.monotonic(), rank, detail=detail, event=name)
        happened(name, logger, logging.DEBUG, "%s", event, rank=rank, **fields)
        if self.recorder is not None:
            self.recorder.write("savepoints", event=name, rank=rank, e=time.monotonic_ns(), **fields)
        self._tell(event)

    def _tell(self, event: Event) -> None:
        if self._on_event is not None:
            try:
                with self._reporting:
                    self._on_event(event)
            except Exception:  # an error in the callback must not end the supervisor and leave the ranks running
                logger.exception("the on_event callback failed at %r", event)
