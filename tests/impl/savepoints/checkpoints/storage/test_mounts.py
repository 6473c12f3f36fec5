"""A mount that delays its writes is refused on every way in, and any other FUSE mount gets a warning."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.cli.doctor import folder as doctor
from coxless.cli.doctor.findings import Level
from coxless.errors import CheckpointError
from coxless.runtime.config import Settings
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.launcher.drivers.archiver import Archiver
from coxless.storage import disks, mounts
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import Job
from tests.impl.savepoints.checkpoints.common import peer
from tests.project.tiers.polling import until

ALLOW = "COXLESS_ALLOW_DELAYED_WRITES"


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    """Puts a line for `tmp_path` into the mount table, and returns a folder there."""

    def mount(kind="fuse.rclone", source=":s3:bucket", root="/"):
        table = "2 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        table += f"3 2 0:99 {root} {tmp_path}/a\\040b rw shared:1 - {kind} {source} rw\n"
        monkeypatch.setattr(disks, "mount_of", lambda folder: disks.mount_in(table, folder))
        return tmp_path / "a b" / "job"

    monkeypatch.delenv(ALLOW, raising=False)
    return mount


@pytest.mark.parametrize(
    ("line", "url"),
    [
        ("fuse.rclone :s3:bucket", "s3://bucket/job"),
        ("fuse.rclone :gcs{AbC-1}:bucket/team /runs", "gs://bucket/team/runs/job"),
        ("fuse.rclone sky-azure-data:container", "az://container/job"),
        ("fuse.rclone :s3,secret_access_key=hidden:bucket", "s3://BUCKET/FOLDER"),
        ("fuse.rclone remote:", "s3://BUCKET/FOLDER"),
        ("fuse rclone", "s3://BUCKET/FOLDER"),
        ("fuse.s3ql s3://region/bucket", "s3://BUCKET/FOLDER"),
        ("fuse https://server/dav", "s3://BUCKET/FOLDER"),
        ("fuse.drive drive", "s3://BUCKET/FOLDER"),
    ],
)
def test_a_mount_that_delays_writes_is_refused_with_the_url_and_the_flag(mounted, line, url):
    folder = mounted(*line.split())
    with pytest.raises(CheckpointError, match=f"--checkpoint {url}. .* --allow-delayed-writes or set {ALLOW}=1$"):
        mounts.check(folder, allow_delayed_writes=False)
    assert "no checkpoint at all" in mounts.check(folder, allow_delayed_writes=True)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("fuse.gcsfuse bucket", "gs://BUCKET"),
        ("fuse.goofys bucket", "s3://BUCKET"),
        ("fuse blobfuse2", "az://BUCKET"),
        ("fuse my-bucket", "does not know (my-bucket)"),
        ("fuse.sshfs someone@host:/", "does not know (sshfs)"),
        ("fuse.glusterfs host:/volume", None),
        ("fuseblk /dev/sdb1", None),
        ("nfs4 rclone", None),
    ],
)
def test_any_other_fuse_mount_gets_a_warning_unless_it_is_known_to_be_safe(mounted, line, said):
    warning = mounts.check(mounted(*line.split()), allow_delayed_writes=False)
    assert said in warning if said else warning is None


def test_a_link_into_the_mount_is_refused_and_a_folder_beside_it_is_not(mounted, tmp_path):
    (tmp_path / "link").symlink_to(mounted().parent)
    with pytest.raises(CheckpointError, match="s3://bucket/new/job"):
        mounts.check(tmp_path / "link/new/job", allow_delayed_writes=False)
    assert mounts.check(tmp_path / "a bc", allow_delayed_writes=False) is None


def test_the_folder_that_sagemaker_syncs_is_refused_wherever_it_is(tmp_path, monkeypatch):
    monkeypatch.setattr(mounts, "_SAGEMAKER_CONFIG", config := tmp_path / "checkpointconfig.json")
    with pytest.raises(CheckpointError, match=r"SageMaker.* s3://BUCKET/FOLDER/job\."):
        mounts.check(Path("/opt/ml/checkpoints/job"), allow_delayed_writes=False)
    config.write_text(json.dumps({"LocalPath": f"{tmp_path}/synced/", "S3Uri": "s3://bucket/runs/"}))
    with pytest.raises(CheckpointError, match=r"SageMaker.* s3://bucket/runs\."):
        mounts.check(tmp_path / "synced", allow_delayed_writes=False)
    assert mounts.check(tmp_path / "other", allow_delayed_writes=False) is None


def test_a_job_and_a_machine_that_joins_one_are_refused_before_they_write(mounted, save, caplog):
    path = mounted()
    with pytest.raises(CheckpointError, match="rclone"):
        Folder(path, "run").take()
    assert not path.exists()
    (folder := Folder(path, "run")).allow_delayed_writes = True
    folder.take()
    save(folder, 1)
    assert "no checkpoint at all" in caplog.text
    with pytest.raises(CheckpointError, match="rclone"):
        peer(folder).check_shared()


def test_data_parallel_is_refused_likewise(mounted, monkeypatch, caplog):
    (checkpoints := Checkpoints(path := mounted())).join(Job("run", "job"), begins=True)
    with pytest.raises(CheckpointError, match="rclone"):
        checkpoints.open()
    assert not path.exists()
    monkeypatch.setenv(ALLOW, "1")
    checkpoints.open()
    checkpoints.lease.close(ended=True)
    assert "no checkpoint at all" in caplog.text


@pytest.mark.parametrize("allowed", ["0", "1"])
def test_a_launcher_passes_its_flag_to_the_folder_and_never_refuses_a_rescue(mounted, allowed):
    path = mounted()
    settings = Settings({ALLOW: allowed, "COXLESS_CHECKPOINT": str(path)})
    job = SimpleNamespace(settings=settings, run_id="run", rescue=path.with_name("rescue"))
    archiver = Archiver(SimpleNamespace(job=job), None)
    archiver._rescue.take()
    with suppress(CheckpointError):
        archiver.folder.take()
    assert job.rescue.exists() and path.exists() == (allowed == "1")


def test_the_command_line_and_the_doctor_say_so_at_once(mounted, monkeypatch):
    result = CliRunner().invoke(main, ["run", "--checkpoint", str(path := mounted()), "--no-python", "true"])
    assert result.exit_code == 2 and "--allow-delayed-writes" in result.output
    for value, level in (("0", Level.FAILED), ("1", Level.WARNING)):
        monkeypatch.setenv(ALLOW, value)
        (found,) = doctor.Folder(str(path), SimpleNamespace(nonce="a")).write()
        assert found.level is level and "rclone" in found.text


@pytest.fixture
def rclone(tmp_path):
    """A real mount with a write-back cache, of a local folder."""
    if not (shutil.which("rclone") and shutil.which("fusermount3")):
        pytest.skip("rclone is not installed: .ci/install --campaigns")
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("there is no FUSE device here")
    for name in ("remote", "mount"):
        (tmp_path / name).mkdir()
    flags = ["--config", os.devnull, "--vfs-cache-mode", "full", "--cache-dir", tmp_path / "cache"]
    with subprocess.Popen(["rclone", "mount", tmp_path / "remote", tmp_path / "mount", *flags]) as client:
        try:
            until(lambda: disks.mount_of(tmp_path / "mount").kind == "fuse.rclone")
            yield tmp_path / "mount"
        finally:
            subprocess.run(["fusermount3", "-uz", tmp_path / "mount"], check=False)
            client.kill()


BEGINNING = """import os, sys, coxless, coxless.training, torch
model, folder = torch.nn.Linear(1, 1), sys.argv[1]
"""
SCRIPTS = {
    "savepoints": """
for step in coxless.track(model).range(2):
    print("trains")
""",
    "DataParallel": """
alone = {} if "RANK" in os.environ else {"store": torch.distributed.HashStore(), "rank": 0, "world_size": 1}
with coxless.join(**alone) as crew:
    optimizer = torch.optim.SGD(model.parameters())
    for step in coxless.training.DataParallel(crew, model, optimizer, checkpoint=folder).steps(2):
        print("trains")
        model.weight.sum().backward()
""",
}


@pytest.mark.long
@pytest.mark.parametrize(("way", "launcher"), [("savepoints", True), ("DataParallel", True), ("DataParallel", False)])
def test_on_a_real_mount_of_rclone_each_way_in_trains_only_if_the_user_insists(rclone, tmp_path, way, launcher):
    (script := tmp_path / "train.py").write_text(BEGINNING + SCRIPTS[way])
    for insists in (False, True):
        flags = ["--checkpoint", rclone / "job"] * (way == "savepoints") + ["--allow-delayed-writes"] * insists
        run = ["-m", "coxless", "run", "--ranks", "1", "--no-standby", "--restarts", "0", *flags] * launcher
        job = subprocess.run(
            [sys.executable, *run, script, rclone / "job"],
            env=os.environ | {ALLOW: str(int(insists and not launcher))},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=240,
        )
        assert "on a mount of rclone" in job.stdout, job.stdout
        assert (job.returncode == 0, "trains\n" in job.stdout, (rclone / "job").exists()) == (insists,) * 3, job.stdout
