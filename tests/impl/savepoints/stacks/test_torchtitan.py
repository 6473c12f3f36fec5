"""torchtitan itself, on CPUs. The reference is the same script without coxless."""

import json

import pytest

from tests.impl.savepoints.stacks import texts
from tests.impl.savepoints.stacks.faulty import check_kill

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

PACKAGES = (
    *("torchtitan==0.3.0", "torch_checkpointing==0.1.1", "spmd_types==0.2.3", "einops==0.8.2"),
    *("tyro==1.0.17", "typeguard==4.8.0", "tensorboard==2.22.0", "absl-py==2.5.1"),
)


def test_its_trainer_makes_each_update_as_without_coxless(installed, tmp_path):
    """The kill comes in the dataset's second epoch, after the savepoint of step 6 and its own checkpoint of step 7."""
    (assets := tmp_path / "assets").mkdir()
    (data := tmp_path / "data").mkdir()
    texts.tokenizer().save(str(assets / "tokenizer.json"))
    (assets / "tokenizer_config.json").write_text(json.dumps(texts.SPECIAL))
    (data / "train.jsonl").write_text("\n".join(json.dumps({"text": each}) for each in texts.sentences(60)))
    variables = {"PYTHONPATH": installed(*PACKAGES), "HF_HOME": str(tmp_path / "cache"), **texts.OFFLINE}
    result = check_kill("titan.py", 2, tmp_path, "kill:1:8", ASSETS=str(assets), DATA=str(data), **variables)
    assert "'updates': 12" in result
    assert "'epoch': 2" in result
