import signal
import tempfile
import threading
from types import SimpleNamespace
from uuid import uuid4

import pytest

from coxless.storage import renewal
from coxless.training.driver import storage


@pytest.fixture(autouse=True)
def end_of_the_process(tmp_path_factory, monkeypatch):
    """A rank that is a thread may never leave its crew. Its lease, handler and rescue folder must end with the test."""

    def mkdtemp(prefix):
        return tempfile.mkdtemp(prefix=prefix, dir=tmp_path_factory.getbasetemp())

    rescued = tmp_path_factory.getbasetemp() / f"rescued-{uuid4().hex}"
    monkeypatch.setattr(storage, "tempfile", SimpleNamespace(mkdtemp=mkdtemp, gettempdir=lambda: rescued))
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)
    for thread in threading.enumerate():
        if thread.name == renewal.THREAD and (run := getattr(thread, "_target", None)):
            run.__self__.close()
