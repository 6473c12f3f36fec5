"""Loops of many shapes give the unmodified script's bits, whichever attempts fail."""

import pytest
from torch.optim.optimizer import register_optimizer_step_post_hook

from tests.impl.savepoints.rank.tracked import shapes
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, fail_once, untracked

WARNED = {shapes.loader_behind_islice: "The loop at"}
QUICK = (shapes.accumulation_across_epochs, shapes.iterator_drained_by_next, shapes.averages_and_clamping)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script", [pytest.param(each, marks=() if each in QUICK else pytest.mark.long) for each in shapes.SHAPES]
)
@pytest.mark.parametrize("every", [1, 3])
def test_a_fault_at_each_place_changes_no_bit(script, every, warned, caplog):
    assert disturbed(script, savepoint_every=every) == script(untracked, calm)
    assert "a fault at" in caplog.text
    assert bool(warned()) == (script in WARNED), warned()
    assert all(WARNED[script] in each for each in warned()), warned()


@pytest.mark.slow
@pytest.mark.usefixtures("warned")
@pytest.mark.parametrize(
    ("script", "place", "updates"),
    [
        (shapes.epochs_with_a_head_and_a_tail, (1, 1, "after"), 9 + 1),
        (shapes.epochs_with_a_head_and_a_tail, (1, 1, "evaluating"), 9),
        (shapes.generator_as_the_loop, (7,), 10 + 1),
        (shapes.two_loaders_and_two_optimizers, (1, 1, "between"), 13 + 1),
    ],
)
def test_a_fault_repeats_only_the_updates_since_the_last_savepoint(script, place, updates):
    made = []
    with register_optimizer_step_post_hook(lambda *_: made.append(1)):
        disturbed(script, fault=lambda *here: here == place and fail_once(*here))
    assert len(made) == updates
