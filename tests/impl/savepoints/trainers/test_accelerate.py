"""The recipe for Accelerate in docs/frameworks.md, as it stands there, against its original."""

import re
from pathlib import Path

import pytest
import torch

pytest.importorskip("accelerate", reason="accelerate is not installed")

from coxless_traces.testkit import fail_every_collective, kill_at
from tests.project.tiers.older_torch.marks import needs_elastic

pytestmark = [pytest.mark.processes, pytest.mark.slow, needs_elastic]

PAGE = Path(__file__).parents[4] / "docs/frameworks.md"
(WITH_ACCELERATE,) = re.findall(r"## Accelerate\n.*?```python\n(.*?)```", PAGE.read_text(), re.DOTALL)


def original(script):
    kept = [line for line in script.splitlines() if not line.endswith("# added")]
    return re.sub(r"state\.range\(2\):  # was: (.*)", r"\1:", "\n".join(kept))


def written(folder, script):
    folder.mkdir()
    (folder / "train.py").write_text(script)
    return {"preload": ["accelerate"], "cwd": folder}, str(folder / "train.py")


@pytest.mark.long
def test_the_recipe_for_accelerate_gives_the_originals_weights_after_kills_and_failed_collectives(
    torchrun, crew, tmp_path
):
    where, script = written(tmp_path / "usual", original(WITH_ACCELERATE))
    torchrun(2, script, **where)
    patient = WITH_ACCELERATE.replace("@coxless.elastic", "@coxless.elastic(max_attempts=30)")
    where, script = written(tmp_path / "ported", patient)
    ended = crew(2, script, fail_every_collective(), kill_at("collective.allreduce#9", rank=0), **where)
    assert len(ended.failed) >= 15
    weights = [torch.load(tmp_path / each / "final.pt") for each in ("ported", "usual")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.long
def test_the_recipe_for_accelerate_keeps_its_batches_and_its_schedule_with_fewer_ranks(torchrun, crew, tmp_path):
    steady = WITH_ACCELERATE.replace("Dropout(0.1)", "Dropout(0.0)").replace("36, ", "60, ")
    where, script = written(tmp_path / "usual", original(steady))
    torchrun(3, script, **where)
    impatient = steady.replace("@coxless.elastic", "@coxless.elastic(wait=timedelta(0))")
    where, script = written(tmp_path / "ported", f"from datetime import timedelta\n{impatient}")
    crew(3, script, kill_at("collective.vote#3", rank=0), restart=False, **where)
    weights = [torch.load(tmp_path / each / "final.pt") for each in ("ported", "usual")]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-5)


@pytest.mark.long
def test_accelerates_numbered_checkpoints_keep_their_numbers_and_an_interrupted_one_is_written_again(crew, tmp_path):
    project = 'ProjectConfiguration(".", automatic_checkpoint_naming=True, total_limit=2)'
    numbered = (
        WITH_ACCELERATE.replace("import set_seed", "import ProjectConfiguration, set_seed")
        .replace("cpu=True", f"cpu=True, project_config={project}")
        .replace("@coxless.elastic", "@coxless.elastic(max_attempts=30)")
        .replace("state.range(2)", "state.range(3)")
        .replace("36, ", "8, ")
        .replace("    accelerator.save(", "        accelerator.save_state()\n    accelerator.save(")
    )
    where, script = written(tmp_path / "job", numbered)
    assert len(crew(2, script, fail_every_collective(), **where).failed) >= 10
    saved = sorted((tmp_path / "job/checkpoints").iterdir())
    assert [each.name for each in saved] == ["checkpoint_1", "checkpoint_2"]
    assert [torch.load(each / "scheduler.bin")["last_epoch"] for each in saved] == [2, 3]


@pytest.mark.long
def test_the_accelerator_counts_its_batches_on_after_a_fault(crew, tmp_path):
    counting = (
        WITH_ACCELERATE.replace("@coxless.elastic", "@coxless.elastic(max_attempts=30)")
        .replace("    state = ", "    counts = []\n    state = ")
        .replace(
            "            if accelerator.sync",
            "            counts.append(accelerator.step)\n            if accelerator.sync",
        )
        .replace("accelerator.get_state_dict(model)", "counts")
    )
    where, script = written(tmp_path / "job", counting)
    assert len(crew(2, script, fail_every_collective(), **where).failed) >= 5
    assert torch.load(tmp_path / "job/final.pt") == [1, 2, 3, 4, 0] * 2
