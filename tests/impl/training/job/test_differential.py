"""No fault changes what a script on DataParallel leaves: models, metrics, learning rates and the exit code."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

SCRIPTS = Path(__file__).parent / "scripts"
OPTIONS = {"logs": ["*.log"], "ignore": ["checkpoints"]}  # after a `break`, which is the last one depends on timing


def at(script, rank, code, execution=1):
    """The point before the line that begins with this code."""
    lines = (SCRIPTS / script).read_text().splitlines()
    (number,) = (number for number, line in enumerate(lines, start=1) if line.strip().startswith(code))
    return f"rank{rank}:{script}:{number}#{execution}"


@pytest.mark.parametrize(
    ("script", "places"),
    [
        ("by_calls.py", [(0, "break"), (0, "torch.save(trainer")]),
        ("by_first.py", [(0, "return trainer.sum", 2), (0, "torch.save(model"), (0, "torch.save({")]),
        ("phases.py", [(0, "log(", 2), (1, "x, y =", 5)]),
    ],
    ids=["by_calls", "by_first", "phases"],
)
@pytest.mark.long_after_first
def test_a_kill_at_a_delicate_place_changes_nothing(differential, script, places):
    differential(2, SCRIPTS / script, points=[at(script, *place) for place in places], **OPTIONS)


@pytest.mark.long
@pytest.mark.parametrize("part", range(4))
@pytest.mark.parametrize("script", ["by_calls.py", "by_first.py", "phases.py"])
def test_a_kill_at_each_point_in_turn_changes_nothing(differential, script, part):
    differential(2, SCRIPTS / script, shard=(part, 4), **OPTIONS)


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "kind"), [("by_calls.py", "error"), ("by_first.py", "sigterm"), ("phases.py", "error")]
)
def test_other_faults_change_nothing_on_three_ranks(differential, script, kind):
    differential(3, SCRIPTS / script, points=20, kinds=[kind], **OPTIONS)


@pytest.mark.long
@pytest.mark.parametrize("script", ["by_calls.py", "phases.py"])
def test_the_death_of_all_ranks_changes_nothing_with_checkpoints(differential, script):
    differential(2, SCRIPTS / script, points=20, kinds=["kill_all"], **OPTIONS)
