"""`coxless hypothesis --target tcp` as a test, for `--judge hypothesis`. Only the sandbox collects it."""

import os

from coxless.cli import main
from coxless_traces.conformance.protocol.run import LockstepRun


def test_hypothesis_finds_no_difference(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    # The first difference decides. Shrinking it would take most of the time.
    monkeypatch.setattr(LockstepRun, "_fail", lambda *_: os._exit(1))
    assert main(["hypothesis", "--target", "tcp", "--seed", "0"], standalone_mode=False) == 0
