"""Storage that cannot give what a job needs is refused before the first step, by the job and by the doctor."""

import errno
import os
import shlex
import shutil
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.cli.doctor import folder as doctor
from coxless.cli.doctor.findings import Level
from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder
from coxless.storage import disks, ownership, requirements
from coxless.storage.objects import locate
from tests.impl.savepoints.checkpoints.common import opened, peer
from tests.impl.savepoints.checkpoints.storage.mounts import Mountpoint, Nfs
from tests.impl.savepoints.checkpoints.storage.operations import Renew
from tests.impl.savepoints.checkpoints.storage.strikes import FOR_GOOD, Strike, files_in


def findings(place):
    return doctor.Folder(str(place), SimpleNamespace(nonce="a")).write()


@pytest.mark.parametrize(
    ("call", "fault", "named"),
    [
        ("create", "", "created"),
        ("unlink", "", "deleted"),
        ("", "a stale listing", "listed"),
        ("", "a short file", "created"),
    ],
)
def test_the_operation_that_fails_is_named_with_the_way_out(tmp_path, folder, call, fault, named):
    class Limited(Nfs):
        def refuse(self, attempted, path):
            if attempted == call:
                raise OSError(errno.EPERM, "Operation not permitted")

    (mount := Limited(tmp_path)).load(files_in(folder.path), {})
    with mount.struck(Strike(fault, 0, FOR_GOOD)):
        with pytest.raises(CheckpointError, match=f"a file cannot be {named} .* give its URL"):
            Folder(mount.place, "next").take()
        with pytest.raises(OSError, match=f"a file cannot be {named}"):
            peer(folder, mount.place).check_shared()
        (found,) = findings(mount.place)
    assert found.level is Level.FAILED and f"a file cannot be {named}" in found.text


def test_a_mounted_bucket_serves_with_a_warning_that_names_its_url(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(disks, "mount_of", lambda _: disks.Mount("/mnt", "fuse", "mountpoint-s3"))
    (mount := Mountpoint(tmp_path)).load({}, {})
    with mount.struck(Strike()):
        opened(mount.place)
        assert os.listdir(mount.place) == [".owner"] and "s3://BUCKET" in caplog.text
        cache, rename = findings(mount.place)
    assert cache.level is rename.level is Level.WARNING and "DataParallel" in rename.text


@pytest.mark.parametrize("calls", range(12))
def test_a_lease_is_found_whenever_its_renewal_ends_during_the_read(tmp_path, calls):
    """The reader begins while the lease is deleted, and only its staged copy is there."""

    def end_the_renewal():
        if next(countdown, None) == 0:
            ownership.write_lease(mount.place, ".lease-a", Renew.RUNNING)

    ownership.write_lease(tmp_path, "lease", Renew.RUNNING)
    (mount := Mountpoint(tmp_path)).load({".lease-a.new-1-00000000": (tmp_path / "lease").read_bytes()}, {})
    countdown, mount.between_calls = iter(range(calls, -1, -1)), end_the_renewal
    with mount.struck(Strike()):
        assert ownership.read_leases(mount.place) == {".lease-a": Renew.RUNNING}


@pytest.mark.slow
@pytest.mark.parametrize("call", [lambda url: url.size(), lambda url: url.write_bytes(b"x")], ids=["HEAD", "PUT"])
def test_after_a_token_has_expired_the_renewed_file_of_credentials_is_read(s3, tmp_path, monkeypatch, call):
    def serve(request, environ, respond, storage):
        if "=old/" not in environ["HTTP_AUTHORIZATION"]:
            return storage(environ, respond)
        respond("400 Bad Request", [])
        return [b"<Error><Code>ExpiredToken</Code><Message>The token has expired.</Message></Error>"]

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))
    file.write_text("[default]\naws_access_key_id = old\naws_secret_access_key = x\n")
    with s3.intercepted(serve):
        with pytest.raises(OSError, match=r"(has expired|Bad Request)$"):
            call(url := locate(s3.url) / "file")
        file.write_text(file.read_text().replace("old", "new"))
        url.write_bytes(b"whole")
    assert s3.get("file") == b"whole"


@pytest.mark.parametrize("name", ["{step}", "{step}/", "{step}/7-0000000000008", "{step}/sub", "savepoint-7", "best"])
def test_one_checkpoint_as_the_folder_is_refused_with_the_flags_that_resume_it(tmp_path, save, name):
    path = save(opened(root := tmp_path / "a b"), 7)
    (root / "best").symlink_to(path)
    before, given = files_in(root), f"{root}/{name.format(step=path.name)}"
    result = CliRunner().invoke(main, ["run", "--checkpoint", given, "--no-python", "true"])
    assert result.exit_code == 2 and shlex.split(result.output)[-4:] == [
        "--checkpoint",
        str(root),
        "--resume-from",
        "7",
    ]
    assert files_in(root) == before


@pytest.mark.slow
def test_so_is_the_url_of_a_checkpoint_or_of_any_object(s3):
    s3.put("position-000000003.pt", b"x")
    for name, said in (("savepoint-000000007", f"{s3.url} --resume-from 7"), ("position-000000003.pt", "is a file")):
        with pytest.raises(CheckpointError, match=said):
            requirements.refuse_single_checkpoint(locate(s3.url) / name)


def test_so_is_a_copy_under_another_name_but_no_folder_that_only_looks_alike(tmp_path, folder, save):
    with pytest.raises(CheckpointError, match=r"move it to FOLDER/savepoint-000000007.* --resume-from 7"):
        Folder(shutil.copytree(save(folder, 7), tmp_path / "best"), "next").take()
    assert Folder(tmp_path / "savepoint-1", "next").take() is None
    nested = shutil.copytree(folder.path, tmp_path / "savepoint-000000003")  # as release 0.5.0 has left it
    assert Folder(nested, "next").take().saved.step == 7


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--checkpoint ck --checkpoint-keep 0", "--checkpoint-keep '0' is not allowed: give a whole number"),
        ("--checkpoint ck --checkpoint-keep-every 1.5", "--checkpoint-keep-every '1.5' is not allowed"),
        ("--checkpoint ck --checkpoint-interval 10m", "--checkpoint-interval '10m' is not allowed: give a number of s"),
        ("--checkpoint-keep 2", "give --checkpoint"),
    ],
)
def test_a_policy_that_cannot_be_followed_is_refused(flags, said):
    result = CliRunner().invoke(main, ["run", *flags.split(), "--no-python", "true"])
    assert result.exit_code == 2 and said in result.output
