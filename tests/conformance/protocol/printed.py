"""Checks the report of a difference: it names its step, and its command shows that step again."""

import re
import shlex

from click.testing import CliRunner

from coxless_traces.cli.replay_command import replay


def assert_replays(report, monkeypatch):
    """The printed command fails at the same step, and passes once `monkeypatch` has taken the bug away."""
    step = next(filter(None, re.search(r"after (\d+) steps: |in step (\d+), ", report).groups()))
    words = shlex.split(re.search(r"^To replay: +coxless replay (.*)$", report, re.MULTILINE)[1])
    again = CliRunner().invoke(replay, words, catch_exceptions=False)
    assert again.exit_code == 1 and re.search(rf"step {step}, |after {step} steps: ", again.output), again.output
    monkeypatch.undo()
    mended = CliRunner().invoke(replay, words, catch_exceptions=False)
    assert mended.exit_code == 0, mended.output
