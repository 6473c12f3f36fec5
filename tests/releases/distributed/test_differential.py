"""No fault changes what a script for DistributedDataParallel leaves, bit for bit.

With min_ranks=1 the protocol would let the others go on, so it is the front end that waits for the restarted rank.
"""

from pathlib import Path

import pytest

from coxless_traces.testkit import CrewFailed

pytestmark = pytest.mark.processes

SCRIPTS = Path(__file__).parent / "scripts"
KINDS = ["kill", "error", "sigterm"]


def at(script, rank, code, execution):
    """The point before the line that begins with this code."""
    lines = (SCRIPTS / script).read_text().splitlines()
    (number,) = (number for number, line in enumerate(lines, start=1) if line.strip().startswith(code))
    return f"rank{rank}:{script}:{number}#{execution}"


@pytest.mark.parametrize(
    ("script", "places"),
    [
        # In the epoch that the others leave by `break`; after the last sum, which the journal answers.
        ("by_rank.py", [(0, 'log(f"epoch', 3), (0, 'log(f"test', 1)]),
        # Between two averages of an update at which the weights are compared; in the save of the best model.
        ("by_crew.py", [(1, "if number % 2", 1), (0, "model.once(save, net", 1)]),
        ("max_steps.py", [(0, "scheduler.step()", 7)]),
    ],
    ids=["by_rank", "by_crew", "max_steps"],
)
def test_a_kill_at_a_delicate_place_changes_nothing(differential, script, places):
    points = [at(script, *place) for place in places]
    differential(2, SCRIPTS / script, points=points, logs=["*.log"], min_ranks=1)


@pytest.mark.long
@pytest.mark.parametrize("part", range(3))
@pytest.mark.parametrize(
    ("script", "ranks", "min_ranks"),
    [
        ("by_rank.py", 2, 1),
        ("by_rank.py", 3, None),
        ("by_crew.py", 2, None),
        ("by_crew.py", 3, 1),
        ("max_steps.py", 2, 1),
        ("imagenet.py keep resume", 2, 1),
    ],
)
def test_no_fault_changes_anything(differential, script, ranks, min_ranks, part):
    name, *arguments = script.split()
    options = {"logs": ["*.log"], "min_ranks": min_ranks, "shard": (part, 3)}
    differential(ranks, [SCRIPTS / name, *arguments], points=8, kinds=KINDS, **options)


@pytest.mark.long
def test_a_best_score_in_a_plain_variable_is_right_while_rank_0_has_seen_all_epochs(differential):
    places = [(0, "loss.backward()", 5), (0, "acc1 = validate()", 2), (1, "is_best =", 2), (0, "is_best =", 1)]
    differential(2, SCRIPTS / "imagenet.py", points=[at("imagenet.py", *place) for place in places], min_ranks=1)


@pytest.mark.long_after_first
@pytest.mark.parametrize(("arguments", "place"), [([], ("is_best =", 2)), (["resume"], ("if is_best", 1))])
def test_otherwise_the_log_asks_for_keep_and_that_helps(differential, arguments, place):
    """Rank 0 dies after the last sum of an epoch, and its next process saves by variables that do not fit."""
    script, points = [SCRIPTS / "imagenet.py", *arguments], [at("imagenet.py", 0, *place)]
    with pytest.raises(CrewFailed, match=r"(?s)model_best\.pt.*to model\.keep\(\)"):
        differential(2, script, points=points, min_ranks=1)
    differential(2, [*script, "keep"], points=points, min_ranks=1)
