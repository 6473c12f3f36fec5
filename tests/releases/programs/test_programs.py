"""The last release's programs give the weights that they gave then, also from the checkpoints of each release."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.releases import LAST, RELEASES, version_of
from tests.releases.programs import running

SCRIPTS = running.scripts(LAST)
SAVED = [
    (script, each) for script in SCRIPTS for release in RELEASES for each in release.glob(f"*/{script.stem}.tar.xz")
]
IN_THE_GATE = ("0.8.0-bare_crew", "0.3.0-data_parallel", "0.6.0-savepoints_explicit", "0.3.0-tracked")
"""The oldest checkpoint of each way to train, and of the decorator. test_files.py opens those of several machines."""


def case(file: Path, *arguments: Path) -> Any:
    name = f"{version_of(file.parents[1])}-{arguments[0].stem}"
    return pytest.param(*arguments, id=name, marks=() if name in IN_THE_GATE else pytest.mark.long)


def stored(script: Path) -> dict[str, Any]:
    return json.loads(running.result_of(script).read_text())


@pytest.mark.processes
@pytest.mark.usefixtures("loopback", "quick_processes")
@pytest.mark.parametrize("script", [case(script, script) for script in SCRIPTS])
def test_a_program_gives_the_losses_and_the_weights_that_it_gave(script: Path, tmp_path: Path) -> None:
    running.assert_same(running.run(script, tmp_path), stored(script)["whole"])


@pytest.mark.processes
@pytest.mark.usefixtures("loopback", "quick_processes")
@pytest.mark.parametrize(
    ("script", "checkpoint"), [case(checkpoint, script, checkpoint) for script, checkpoint in SAVED]
)
def test_from_a_checkpoint_a_program_makes_only_the_remaining_updates_and_ends_as_if_never_stopped(
    script: Path, checkpoint: Path, tmp_path: Path
) -> None:
    running.assert_same(running.run(script, tmp_path, resume=checkpoint), running.after(checkpoint))


@pytest.mark.slow
def test_the_comparison_admits_rounding_but_no_lost_or_repeated_update() -> None:
    assert SCRIPTS
    for script in SCRIPTS:
        whole = stored(script)["whole"]
        rounded = json.loads(json.dumps(whole), parse_float=lambda text: float(text) * (1 + 1e-5))
        running.assert_same(rounded, whole)
        losses = whole[0]["losses"]
        for wrong in (losses[:-1], [*losses, losses[-1]], [*losses[:-1], losses[-2]]):
            with pytest.raises(AssertionError):
                running.assert_same([whole[0] | {"losses": wrong}, whole[1]], whole)
