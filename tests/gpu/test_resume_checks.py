"""What a resume computes on the device."""

import math
import random

import pytest

from tests.gpu.jobs import STATES, shares_job

pytestmark = shares_job("resume-checks", 15)


@pytest.fixture(scope="module")
def seen(machine):
    return machine.at(machine.folder / "resume-checks").run_plain("resume_checks.py", 2, COXLESS_STATE=STATES[0])


def test_all_ranks_take_the_order_of_the_first(seen):
    assert seen[1]["order"] == seen[0]["order"]
    assert seen[1]["order"][1] == random.Random(0).random()


def test_a_fingerprint_has_the_norms_and_sums_and_tolerates_only_the_rounding_of_gradients(seen):
    assert seen[1]["numbers"] == pytest.approx([5, -1, 5, math.sqrt(29), 3])
    assert seen[1]["verdicts"] == ["exact", "close", "differs", "differs"]
