import tempfile
import threading
from functools import cache
from types import SimpleNamespace

import pytest

from coxless.training.driver import storage
from coxless.training.restart import lease


@pytest.fixture(autouse=True)
def end_of_the_process(tmp_path_factory, monkeypatch):
    """A rank that is a thread may never leave its crew. Its lease and its rescue folder must not outlast the test."""

    def mkdtemp(prefix):
        return tempfile.mkdtemp(prefix=prefix, dir=tmp_path_factory.getbasetemp())

    gettempdir = cache(lambda: tmp_path_factory.mktemp("rescued"))
    monkeypatch.setattr(storage, "tempfile", SimpleNamespace(mkdtemp=mkdtemp, gettempdir=gettempdir))
    yield
    for thread in threading.enumerate():
        if thread.name == lease.THREAD and (run := getattr(thread, "_target", None)):
            run.__self__.close()
