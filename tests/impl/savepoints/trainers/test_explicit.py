"""With explicit state, a Trainer resumes all that its own checkpoint would hold, and its place in the data."""

import collections
import dataclasses
import enum
import re
import sys
import threading
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints.trainers.exported import decode, encode
from coxless_traces.testkit import kill_at
from coxless_traces.testkit.crew import run_plain
from tests.impl.savepoints.trainers.programs import explicit
from tests.impl.savepoints.trainers.test_contract import PRELOAD, run

UNSAVED = {"lightning_trainer": {"callbacks[0].seen"}, "transformers_trainer": {"Norms.norms", "Norms.epochs"}}


def without_inference(program):
    sys.modules["coxless.savepoints.inferred_state"] = sys.modules["coxless.savepoints.inferred_state.plugin"] = None
    return getattr(explicit, program)(True)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("program", UNSAVED)
def test_kills_change_no_bit(program, crew, coxless_processes, tmp_path_factory, monkeypatch, loopback):
    def options():
        return {"preload": PRELOAD[program], "cwd": tmp_path_factory.mktemp(program)}

    expected = run_plain(coxless_processes, 2, partial(getattr(explicit, program), False), **options()).results
    monkeypatch.setenv("COXLESS_STATE", "explicit")
    kills = kill_at("place.step@7", 1), kill_at("place.end@0", 0)
    ended = crew(2, partial(without_inference, program), *kills, restart=True, **options())
    assert ended.results == expected
    assert [each["result"] for each in ended.events if each["event"] == "resume_checked"] == ["exact"] * 2


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("program", UNSAVED)
@pytest.mark.parametrize("is_mended", [False, True])
def test_a_drill_names_what_the_frameworks_checkpoint_lacks(
    program, is_mended, crew, tmp_path, monkeypatch, caplog, loopback
):
    monkeypatch.setenv("COXLESS_STATE", "explicit")
    monkeypatch.setenv("COXLESS_DRILL", "1")
    work = partial(getattr(explicit, program), True) if is_mended else partial(run, program)
    crew(2, work, restart=True, preload=PRELOAD[program], cwd=tmp_path)
    assert set(re.findall(r"drill: the training changes `(.*?)`", caplog.text)) == (
        set() if is_mended else UNSAVED[program]
    )


class Phase(enum.Enum):
    WARM = 1


@dataclasses.dataclass(frozen=True)
class Best:
    path: Path
    score: float


def test_exported_values_come_back_with_their_types():
    state = {
        "containers": [(1, "list"), {2}, collections.deque([3], 4), collections.defaultdict(list, a=[None])],
        (1, 2): collections.OrderedDict(b=collections.Counter("aa"), a=Best(Path("a"), np.float32(0.5))),
        "numbers": [np.arange(3), torch.ones(2), Phase.WARM, b"\0", float("nan")],
    }
    assert repr(decode(unpack(*pack(encode(state, "state"))))) == repr(state)


def test_a_value_that_cannot_be_exported_is_named():
    with pytest.raises(TypeError, match=r"cannot save the lock at state\['held'\]\[1\]: export numbers"):
        encode({"held": [0, threading.Lock()]}, "state")
