"""A forked process is the same whichever tests ran before."""

import subprocess
import sys

import pytest

from tests.forked import Forked

pytestmark = pytest.mark.processes


def has_dynamo():
    return bool(Forked([sys.executable, "-c", "import sys; sys.exit('torch._dynamo' in sys.modules)"]).wait())


def test_the_imports_for_examples_do_not_reach_a_later_plain_fork(monkeypatch):
    with monkeypatch.context() as example:
        example.setattr(subprocess, "Popen", Forked)
        assert has_dynamo()
    assert not has_dynamo()
