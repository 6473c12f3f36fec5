"""The recipe for Accelerate in docs/frameworks.md, as it stands there, against its original."""

import re
from pathlib import Path

import pytest
import torch

pytest.importorskip("accelerate", reason="accelerate is not installed")

from coxless_traces.testkit import CrewFailed, kill_at

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PAGE = Path(__file__).parents[4] / "docs/frameworks.md"
(WITH_ACCELERATE,) = re.findall(r"## Accelerate\n.*?```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
SAVES = "        accelerator.save_state()\n        reached('saved', epoch)\n"


def original(script):
    kept = [line for line in script.splitlines() if not line.endswith("# added")]
    return re.sub(r"state\.range\(2\):  # was: (.*)", r"\1:", "\n".join(kept))


def kills(*batches):
    return [kill_at(f"place.batch@{each}", each % 2) for each in batches]


def written(folder, script):
    """With the place `batch@N` before the N-th batch of each process."""
    script = re.sub(r"( *)(with accelerator.accumulate)", r"\1reached('batch', next(BATCHES))\n\1\2", script)
    script = f"import itertools\nfrom coxless_traces.testkit import reached\nBATCHES = itertools.count()\n{script}"
    script = re.sub(r"( *)state = coxless.track.*\n", r"\g<0>\1state.local('BATCHES')\n", script)
    folder.mkdir()
    (folder / "train.py").write_text(script)
    return {"preload": ["accelerate"], "cwd": folder}, str(folder / "train.py")


@pytest.mark.long
def test_the_recipe_for_accelerate_gives_the_originals_weights_after_kills(torchrun, crew, tmp_path):
    where, script = written(tmp_path / "usual", original(WITH_ACCELERATE))
    torchrun(2, script, **where)
    where, script = written(tmp_path / "ported", WITH_ACCELERATE)
    crew(2, script, *kills(1, 3, 4), **where)
    weights = [torch.load(tmp_path / each / "final.pt") for each in ("ported", "usual")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.long
def test_the_recipe_for_accelerate_keeps_its_batches_and_its_schedule_with_fewer_ranks(
    torchrun, crew, tmp_path, monkeypatch
):
    steady = WITH_ACCELERATE.replace("Dropout(0.1)", "Dropout(0.0)").replace("36, ", "60, ")
    where, script = written(tmp_path / "usual", original(steady))
    torchrun(3, script, **where)
    monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path / "saved"))
    where, script = written(tmp_path / "ported", steady)
    with pytest.raises(CrewFailed, match="no restart left"):
        crew(3, script, *kills(3), restart=False, **where)
    crew(2, script, **where)
    weights = [torch.load(tmp_path / each / "final.pt") for each in ("ported", "usual")]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-5)


@pytest.mark.long
def test_accelerates_numbered_checkpoints_keep_their_numbers_and_an_interrupted_one_is_written_again(crew, tmp_path):
    project = 'ProjectConfiguration(".", automatic_checkpoint_naming=True, total_limit=2)'
    numbered = (
        WITH_ACCELERATE.replace("import set_seed", "import ProjectConfiguration, set_seed")
        .replace("cpu=True", f"cpu=True, project_config={project}")
        .replace("state.range(2)", "state.range(3)")
        .replace("36, ", "8, ")
        .replace("    accelerator.save(", f"{SAVES}    accelerator.save(")
    )
    where, script = written(tmp_path / "job", numbered)
    crew(2, script, *(kill_at(f"place.saved@{epoch}", 0) for epoch in range(3)), **where)
    saved = sorted((tmp_path / "job/checkpoints").iterdir())
    assert [each.name for each in saved] == ["checkpoint_1", "checkpoint_2"]
    assert [torch.load(each / "scheduler.bin")["last_epoch"] for each in saved] == [2, 3]


@pytest.mark.long
def test_the_accelerator_counts_its_batches_on_after_a_fault(crew, tmp_path):
    counting = (
        WITH_ACCELERATE.replace("    state = ", "    counts = []\n    state = ")
        .replace(
            "            if accelerator.sync",
            "            counts.append(accelerator.step)\n            if accelerator.sync",
        )
        .replace("accelerator.get_state_dict(model)", "counts")
    )
    where, script = written(tmp_path / "job", counting)
    crew(2, script, *kills(3, 4), **where)
    assert torch.load(tmp_path / "job/final.pt") == [1, 2, 3, 4, 0] * 2
