"""The scheduling policy of Gloo's threads."""

import os
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from coxless.training.group.epoch_group import make_gloo
from coxless.training.group.sealed_store import NamedPrefix

pytestmark = [
    pytest.mark.usefixtures("loopback"),
    pytest.mark.skipif(
        sys.platform != "linux" or os.sched_getscheduler(0) != os.SCHED_OTHER, reason="needs Linux's usual policy"
    ),
]


def policies_of_a_group(store: Any) -> set[int]:
    threads = Path("/proc/self/task")
    before = set(threads.iterdir())
    _group = make_gloo(NamedPrefix("e", store), 0, 1, timedelta(seconds=5))
    return {os.sched_getscheduler(int(thread.name)) for thread in set(threads.iterdir()) - before}


def test_the_threads_of_gloo_get_the_batch_policy_and_the_caller_keeps_its_own(store: Any) -> None:
    assert os.SCHED_BATCH in policies_of_a_group(store)
    assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_a_group_is_made_where_that_is_forbidden(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def forbidden(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "sched_setscheduler", forbidden)
    assert policies_of_a_group(store) == {os.SCHED_OTHER}
