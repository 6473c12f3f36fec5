"""`coxless hypothesis --target tcp` as a test, for `--judge hypothesis`. Only the sandbox collects it."""

import os

from coxless.cli import main
from coxless_model.testing.run import Failure


def test_hypothesis_finds_no_difference(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    # The first failure decides. Shrinking it would take most of the time.
    monkeypatch.setattr(Failure, "__new__", lambda *_, **__: os._exit(1))
    assert main(["hypothesis", "--target", "tcp", "--seed", "0"], standalone_mode=False) == 0
