"""`coxless export` writes what safetensors and torch load, and `coxless checkpoints` lists those of DataParallel."""

import json
import os
import resource
from functools import partial

import pytest
import torch
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner
from safetensors.torch import load_file
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from coxless.cli import main
from coxless.storage import exports
from coxless.training.restart import frozen
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.state.several import Optimizers
from coxless.training.state.training_state import TrainingState
from tests.impl.savepoints.checkpoints import common
from tests.impl.savepoints.checkpoints.conftest import folder, save, slot  # noqa: F401
from tests.impl.savepoints.checkpoints.test_rollbacks import listed
from tests.impl.savepoints.checkpoints.test_weights import network, sharded
from tests.impl.training.restart import test_frozen
from tests.impl.training.restart.test_checkpoints import flipped, in_child
from tests.impl.training.sharded import test_folders

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*unavailable or uninitialized")

assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


def export(*arguments):
    result = CliRunner().invoke(main, ["export", *map(str, arguments)])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.output


def exported(source, *flags):
    target = source.parent / f"exported-{os.urandom(4).hex()}"
    assert export(source, target, *flags)[0] == 0
    return target


def weights_in(source, *flags):
    return load_file(exported(source, *flags) / "model.safetensors")


def trained(seed):
    """A model with tied weights and two optimizers, after one update."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.BatchNorm1d(4))
    model[1].weight = model[0].weight
    optimizers = [torch.optim.Adam(model[:2].parameters(), lr=seed), torch.optim.Adam(model[2].parameters(), lr=0.1)]
    model(torch.randn(5, 4)).pow(3).sum().backward()
    for each in optimizers:
        each.step()
    return model, optimizers


@pytest.fixture
def job(tmp_path):
    """A folder of DataParallel with the positions 1 and 2."""
    for position in (1, 2):
        model, optimizers = trained(position)
        state = TrainingState(nn.ModuleDict({"_orig_mod": model}), Optimizers(optimizers), None)
        Checkpoints(tmp_path / "job").write(state.state_dict() | {"position": position}, {})
    return tmp_path / "job"


@pytest.mark.slow
def test_safetensors_has_the_weights_of_the_newest_sound_or_the_chosen_checkpoint(job):
    older, newer = (trained(position)[0].state_dict() for position in (1, 2))
    assert_equal(weights_in(job), newer)
    assert_equal(weights_in(job, "--step", "1"), older)
    data = (file := job / "position-000000002.pt").read_bytes()
    file.write_bytes(flipped(data, data.index(newer["0.bias"].numpy().tobytes())))
    assert_equal(weights_in(job), older)
    code, told = export(job, job.parent / "out", "--step", "2")
    assert code == 1 and "does not match its checksum" in told and not (job.parent / "out").exists()


@pytest.mark.slow
def test_torch_loads_the_model_and_the_optimizers_from_a_distributed_checkpoint(job):
    (model, optimizers), expected = trained(9), get_state_dict(*trained(2))
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizers), strict=True)) | {"position": 0}
    dcp.load(state, checkpoint_id=exported(job, "--format", "dcp"))
    set_state_dict(model, optimizers, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    weights, optimizer = get_state_dict(model, optimizers)
    assert_equal((weights, optimizer["state"]), (expected[0], expected[1]["state"]))
    assert (optimizer["param_groups"], state["position"]) == (expected[1]["param_groups"], 2)
    assert_equal(common.loaded_by_dcp(exported(job, "--format", "dcp-weights"), weights), weights)


def test_a_large_model_gets_several_files_and_their_index(job, monkeypatch):
    monkeypatch.setattr(exports, "FILE_BYTES", 100)
    target, expected = exported(job), trained(2)[0].state_dict()
    index = json.loads((target / "model.safetensors.index.json").read_text())
    assert {*index["weight_map"].values()} == {f"model-0000{n}-of-00003.safetensors" for n in (1, 2, 3)}
    assert_equal({key: load_file(target / name)[key] for key, name in index["weight_map"].items()}, expected)
    assert index["metadata"]["total_size"] == sum(each.nbytes for each in expected.values())


@pytest.mark.slow
def test_transformers_loads_the_export_beside_its_config(tmp_path):
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    config = transformers.GPT2Config(n_layer=1, n_head=1, n_embd=4, vocab_size=9, n_positions=4)
    model = transformers.GPT2LMHeadModel(config)
    Checkpoints(tmp_path / "job").write({"position": 1, "model": model.state_dict()}, {})
    config.save_pretrained(tmp_path / "hub")
    assert export(tmp_path / "job", tmp_path / "hub")[0] == 0
    assert_equal(type(model).from_pretrained(tmp_path / "hub").state_dict(), model.state_dict())


def test_the_weights_of_savepoints_are_merged_from_their_slots(folder, slot):  # noqa: F811
    whole, plain = torch.randn(3, 5), network().state_dict()
    slots = [sharded(slot, rank, whole.chunk(2, 1)[rank], whole, [0, 1], ["Shard", 1], **plain) for rank in (0, 1)]
    common.export(folder, slots, each=1)
    assert_equal(weights_in(folder.path), {"w": whole, **plain})


def test_of_savepoints_it_passes_over_nan_and_damage_unless_a_step_is_given(folder, save):  # noqa: F811
    for step, value in (1, 1), (2, 2), (3, torch.nan):
        save(folder, step, value=value)
    common.flip(common.slot_file(folder.path / "savepoint-000000002", 1), 100)
    assert weights_in(folder.path)["b"] == 1 and weights_in(folder.path, "--step", "3")["b"].isnan()
    assert export(folder.path, folder.path / "out", "--step", "2")[0] == 1


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ("absent out", "absent cannot be read"),
        (". out", "has no whole checkpoint of DataParallel: it has other files. Give the job's folder"),
        ("job out --step 7", "has no checkpoint '7': it has whole checkpoints only of the steps 1, 2"),
        ("job model.safetensors", "OUTPUT is 'model.safetensors': give the path of a folder"),
        ("job s3://someone:secret@bucket", "OUTPUT is a URL"),
        ("job out --step=", "--step is empty"),
        ("job/position-000000001.pt out", "/job, and choose step 1"),
        ("job/savepoint-000000003/1-00000000000a1 out", "/job, and choose step 3"),
        ("job/shard-0-of-2 out", "is a part of a job's checkpoint folder: give "),
        ("job earlier", "model.safetensors exists: delete that export"),
    ],
)
def test_a_mistake_is_one_error_and_writes_nothing(job, monkeypatch, arguments, told):
    monkeypatch.chdir(job.parent)
    assert export(job, "earlier")[0] == 0
    before, (code, output) = sorted(job.parent.rglob("*")), export(*arguments.split())
    assert code and told in output and "secret" not in output and sorted(job.parent.rglob("*")) == before


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["safetensors", "dcp"])
def test_a_failed_export_leaves_no_file(job, kind):
    def work():
        resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))
        code, told = export(job, job.parent / "out", "--format", kind)
        assert code == 1 and "File too large" in told

    assert in_child(work) == 0 and not [*(job.parent / "out").iterdir()]


def test_others_may_read_an_export_as_they_may_any_new_file(job):
    (job.parent / "new").touch()
    assert (exported(job) / "model.safetensors").stat().st_mode == (job.parent / "new").stat().st_mode


def test_a_file_that_is_no_checkpoint_of_its_step_is_named_in_plain_words(job):
    (job / "position-000000002.pt").rename(job / "position-000000009.pt")
    (job / "position-000000005.pt").touch()
    torch.save({"model": {}}, job / "position-000000006.pt")
    assert [row[5] for row in listed(job)[1:]] == [
        "damaged: position-000000005.pt is cut off, or is no checkpoint",
        "damaged: position-000000006.pt is cut off, or is no checkpoint",
        "damaged: it was renamed from position-000000002.pt",
    ]
    assert_equal(weights_in(job, "--step", "job/position-000000001.pt"), weights_in(job))


def test_the_list_has_step_size_layout_and_what_is_wrong(tmp_path, monkeypatch):
    monkeypatch.setattr(frozen, "SMALLEST_BASE", 1)
    test_frozen.write(tmp_path, 1, 2)
    test_folders.write(tmp_path, [3, 4, (5, "a"), 6], [3, 4, (5, "b")])
    data = (file := tmp_path / "shard-1-of-2" / "position-000000004.pt").read_bytes()
    file.write_bytes(flipped(data, data.index((test_folders.WEIGHT[2] + 4).numpy().tobytes())))
    rows = listed(tmp_path)
    assert [(step, *rest) for step, _, _, *rest in rows] == [
        ("1", "unsharded", "position-000000001", "ok", "needs 0 MiB in frozen/"),
        ("2", "unsharded", "position-000000002", "ok", "needs 0 MiB in frozen/"),
        ("3", "2 shards", "position-000000003", "ok", "resumes next"),
        (
            "4",
            "2 shards",
            "position-000000004",
            "damaged: a tensor in shard-1-of-2/position-000000004.pt does not match its checksum",
        ),
        ("5", "2 shards", "position-000000005", "damaged: its shards are of different updates"),
        ("6", "2 shards", "position-000000006", "incomplete: shard 1 is missing"),
    ]
    assert rows[2][2] == f"{sum(each.stat().st_size for each in tmp_path.glob('*/*03.pt')) / 1024:.1f} KiB"
    assert listed(tmp_path, "--quick")[3][5:] == ["sizes ok", "resumes next"]
