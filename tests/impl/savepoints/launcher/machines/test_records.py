"""What a launcher reads: records from the store, and the last lines of a rank."""

import json
import signal

import pytest

from coxless.errors import CorruptStoreError
from coxless.launcher.records import Machine, decoded
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.faults import raised_in
from coxless.savepoints.records import Copy, Ending, Outcome, Part, Past, Report, Trial

REPORT = Report(
    Machine("0.1-ab", 0, 2, "høst"),
    Past("job", trial=Trial("error", ("0.1-ab",), 3), refused=((2, "why"),)),
    (Copy(Saved(1 << 51, 7, 6, 4), (Part(0, 2),)),),
    ending=Ending(Outcome.FAILED),
)
TEXT = json.dumps(REPORT)


def test_a_record_comes_back_with_its_types():
    assert repr(decoded(Report, TEXT)) == repr(REPORT)


@pytest.mark.parametrize(
    "text",
    ["", "{}", "[" * 100_000, TEXT[:-1] + ",1]", TEXT.replace("failed", "won"), TEXT.replace("[0, 2]", '[0, "2"]')],
    ids=["empty", "object", "deep", "another field", "unknown outcome", "text for a number"],
)
def test_anything_else_is_one_error(text):
    with pytest.raises(CorruptStoreError, match="no report of a launcher"):
        decoded(Report, text)


@pytest.mark.parametrize(
    ("last", "kind", "in_collective"),
    [
        ("torch.AcceleratorError: CUDA error: unknown error", "AcceleratorError", False),
        ("AssertionError", "AssertionError", False),
        ("RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer", "RuntimeError", True),
        ("torch.distributed.DistNetworkError: Connection reset by peer", "DistNetworkError", True),
    ],
)
def test_the_last_traceback_tells_a_culprit_from_a_victim(last, kind, in_collective):
    handled = ['  File "data.py", line 3, in load', "KeyError: 1", "Traceback (most recent call last):"]
    lines = [f"[rank1]: {each}" for each in (*handled, '  File "train.py", line 9, in main', "    f()", last, "done")]
    raised = raised_in(lines, 1)
    assert (raised.kind, raised.place, raised.in_collective) == (kind, "train.py:9", in_collective)
    assert raised_in(lines, -signal.SIGKILL) is None
