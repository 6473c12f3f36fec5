"""The checkpoints that elastic functions have written before they had savepoints. See released/train.py."""

import ast
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.released import open_released
from coxless.storage.objects import locate
from coxless.training.state.transfer import digest_of
from tests.impl.savepoints.checkpoints.common import flip, newest, opened, peer, resumed, slot_file
from tests.releases import unpack

DATA = Path(__file__).parent / "released"
OF_DATA_PARALLEL = Path(__file__).parents[3] / "releases/5e4cb2d/checkpoints/position-000000006.pt"


def unpacked(name, folder):
    unpack(DATA / f"{name}.tar.xz", folder)
    return folder / "checkpoints"


def contents(folder):
    return {
        each: each.read_bytes() for top in folder.glob("position-*") for each in (top, *top.glob("*")) if each.is_file()
    }


@pytest.mark.parametrize("name", ["ddp3", "hsdp4"])
def test_new_checkpoints_win_over_the_old_ones_and_leave_them_alone(name, tmp_path, save):
    path = unpacked(name, tmp_path)
    before, folder = contents(path), Folder(path, "run")
    assert (folder.take(), folder.released) == (None, True)
    (other := peer(folder)).check_shared()
    assert other.released
    folder.keep = 1
    save(folder, 17)
    last = save(folder, 18)
    assert (resumed(path), len(list(path.glob("savepoint-*")))) == ((18, 18), 1)
    flip(slot_file(last, 1), 4096)
    folder = Folder(path, "third")
    assert (newest(folder), folder.released) == (None, True)
    assert contents(path) == before


def test_a_checkpoint_of_data_parallel_is_refused(tmp_path):
    (tmp_path / OF_DATA_PARALLEL.name).write_bytes(OF_DATA_PARALLEL.read_bytes())
    with pytest.raises(CheckpointError, match=r"checkpoints of DataParallel.*position-000000006\.pt.*another folder"):
        opened(tmp_path)


@pytest.mark.slow
def test_a_damaged_file_or_one_with_nan_is_passed_over(tmp_path, caplog):
    older, newer = sorted((path := unpacked("ddp3", tmp_path)).iterdir())
    assert open_released(path, 2).position == 16
    state = torch.load(newer)
    state["model"]["last.bias"][0] = torch.nan
    torch.save(state, newer)
    assert (open_released(path, 2).position, "damaged and passed over" in caplog.text) == (14, True)
    del state["digest"]
    torch.save(state | {"digest": digest_of(state)}, newer)
    assert (open_released(path, 2).position, "have NaN weights" in caplog.text) == (14, True)
    for file in (older, newer):
        os.truncate(file, 2000)
    with pytest.raises(CheckpointError, match=r"no checkpoint in .* can be read"):
        open_released(path, 2)


@pytest.mark.slow
@pytest.mark.parametrize("flaw", ["truncated", "changed", "missing", "nan"])
def test_all_ranks_pass_over_a_checkpoint_in_which_one_shard_is_unfit(flaw, tmp_path):
    _, newer = sorted((path := unpacked("hsdp4", tmp_path)).iterdir())
    index = json.loads((file := newer / "shard-1-of-2.json").read_text())
    if flaw == "truncated":
        os.truncate(newer / "__1_0.distcp", 3000)
    elif flaw == "missing":
        file.unlink()
    else:
        file.write_text(json.dumps(index | ({"nan": True} if flaw == "nan" else {"digest": "0"})))
    assert [open_released(path, rank).position for rank in (0, 3)] == [15, 15]


@pytest.mark.long
@pytest.mark.parametrize("name", ["ddp3", "hsdp4"])
def test_a_bucket_gives_what_the_folder_does(name, s3, tmp_path):
    for file, content in contents(path := unpacked(name, tmp_path)).items():
        s3.put(str(file.relative_to(path)), content)
    assert opened(locate(s3.url)).released
    there, here = open_released(s3.url, 1), open_released(path, 1)
    assert (there.position, there.calls, digest_of(there.shared)) == (16, here.calls, digest_of(here.shared))


def results(text, kind):
    return {int(rank): ast.literal_eval(each) for rank, each in re.findall(rf"{kind} second (\d) (\[.*\])", text)}


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize(
    ("name", "ranks", "variables"), [("ddp3", 3, {}), ("hsdp4", 2, {"SHARDS": "2", "NOISE": "0"})], ids=["ddp", "fewer"]
)
def test_without_the_decorator_a_job_resumes_and_ends_as_the_release_did(name, ranks, variables, tmp_path):
    path = unpacked(name, tmp_path)
    flags = [f"--ranks={ranks}", "--restarts=0", f"--checkpoint={path}"]
    done = subprocess.run(
        [sys.executable, "-m", "coxless", "run", *flags, DATA / "train.py"],
        env={**os.environ, "OMP_NUM_THREADS": "1", **variables},
        capture_output=True,
        text=True,
        check=False,
        timeout=280,
    )
    assert done.returncode == 0, done.stderr
    again = [f"first {step}" for step in range(1, 5)]  # the checkpoint has only its return value
    assert re.findall(r"rank 0\] step (.*)", done.stdout) == [*again, *(f"second {step}" for step in range(8, 13))]
    assert max(each.name for each in path.iterdir()) == "savepoint-000000021"
    for kind in ("common",) if variables else ("common", "own"):
        expected = {rank: results((tmp_path / "results.txt").read_text(), kind)[rank] for rank in range(ranks)}
        torch.testing.assert_close(results(done.stdout, kind), expected, rtol=5e-5, atol=5e-5)  # for another CPU
