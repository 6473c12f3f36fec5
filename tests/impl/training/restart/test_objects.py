"""Files and checkpoints in object storage, against a real S3 server."""

import gc
import logging
import os
import subprocess
import sys
import traceback
from urllib.parse import quote

import fsspec
import pytest
import torch
from click.testing import CliRunner

from coxless.cli import main
from coxless.errors import CheckpointError, StateMismatchError
from coxless.storage.objects import PART, NoBucketError, Url, locate
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import Job
from coxless.training.restart.saver import Saver
from tests.impl.training.restart.test_checkpoints import TRAINS, joined, state_at
from tests.s3 import KEY, SECRET

pytestmark = pytest.mark.slow


def test_what_is_written_is_listed_read_and_deleted(s3):
    folder, data = locate(s3.url), os.urandom(PART + 5)
    assert folder.names() == []
    (folder / "a/large").write_bytes(data)
    assert folder.names() == ["a"] and s3.get("a/large") == data
    s3.put("ab", b"of another process")
    assert folder.names() == ["a", "ab"] and (folder / "ab").read_bytes() == b"of another process"
    with (folder / "a/large").reading() as file:
        file.seek(3)
        assert file.read() == data[3:]
    (folder / "a").delete()
    assert s3.keys() == ["ab"]
    for _ in range(2):
        (folder / "ab").delete()
    with pytest.raises(FileNotFoundError):
        (folder / "ab").read_bytes()


@pytest.mark.parametrize("size", [1, PART + 1])
def test_a_write_that_fails_leaves_nothing(s3, size):
    def write():
        with (locate(s3.url) / "half").writing() as file:
            file.write(bytes(size))
            raise KeyError

    with pytest.raises(KeyError):
        write()
    gc.collect()
    assert s3.keys() == s3.uploads() == []


@pytest.mark.long
@pytest.mark.parametrize("how", [503, 404, 403])
def test_an_outage_is_no_missing_file_and_shows_no_credentials(s3, how, caplog):
    caplog.set_level(logging.DEBUG)
    url = locate(f"s3://{KEY}:{quote(SECRET, safe='')}@{s3.bucket}/job?token=a-session-token")
    for work in (url.names, url.read_bytes, url.delete, lambda: url.write_bytes(b"x")):
        with s3.outage(how=how), pytest.raises(OSError, match=s3.url) as caught:
            work()
        assert not isinstance(caught.value, FileNotFoundError)
        assert caught.value.__context__ is caught.value.__cause__ is None
        shown = "".join(traceback.format_exception(caught.value)) + caplog.text + f"{url} {url!r}"
        assert not [each for each in (KEY, SECRET, "a-session-token") if each in shown]
    assert url.names() == []


def test_an_outage_within_a_parser_is_no_damage(s3):
    url = locate(s3.url) / "tensor"
    with url.writing() as file:
        torch.save(torch.arange(5), file)
    with pytest.raises(OSError, match="outage"), url.reading() as file, s3.outage():
        torch.load(file)
    with url.reading() as file:
        assert torch.load(file).tolist() == [0, 1, 2, 3, 4]


def test_a_missing_bucket_is_no_empty_folder(s3):
    with pytest.raises(NoBucketError, match="there is no bucket 'absent'"):
        locate("s3://absent/job").names()
    saver = Saver(Checkpoints("s3://absent/job"), 2, patience=60)
    saver.join(Job("run", "job"), begins=True)
    with pytest.raises(CheckpointError, match="there is no bucket 'absent'"):
        saver.open(lambda: None)


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("s3://someone:hidden@absent/job", "there is no bucket 'absent'"),
        ("s3://bucket/job?regoin=hidden", "its client has no option 'regoin'"),
        ("s4://someone:hidden@bucket/job?token=hidden", "does not know the scheme of s4://bucket/job:"),
        ("s3://someone:hidden/hidden@bucket/job", "write / as %2F"),
        ("s3:/someone:hidden@bucket/job", "a Path drops a slash"),
        ("s3://", "one URL with a bucket"),
        ("memory://job", "cannot keep files"),
        ("simplecache::s3://someone:hidden@bucket", "cannot keep files"),
    ],
)
def test_a_bad_url_is_one_error_without_its_credentials(s3, url, said, tmp_path):
    (script := tmp_path / "train.py").touch()
    result = CliRunner().invoke(main, ["run", "--ranks=1", "--checkpoint", url, str(script)])
    assert result.exit_code == 2 and result.output.count(said) == 1 and "hidden" not in result.output


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setattr(fsspec, "get_filesystem_class", lambda _: __import__("absent_package"))
    with pytest.raises(ValueError, match=r"gs://bucket needs .* pip install 'coxless\[gcs\]'"):
        locate("gs://bucket?token=hidden")


def test_a_request_without_an_answer_ends(s3, monkeypatch):
    monkeypatch.setattr("coxless.storage.objects.DEADLINE", 0.1)
    with s3.hold("") as met:
        with pytest.raises(OSError, match="no answer"):
            locate(s3.url).names()
        assert met.wait(60)


FORKS_AND_ENDS = """
import gc, os, sys, threading
from coxless.storage.objects import locate
folder = locate(sys.argv[1])
folder.names()
with (folder / "parent").writing() as file:
    file.write(b"one")
    if not os.fork():
        (folder / "child").write_bytes(b"child")
        gc.collect()
        os._exit(0)
    os.wait()
    file.write(b" two")

def last():  # a host name is looked up on a thread
    threading.main_thread().join()
    locate(f"{folder}/last?endpoint_url={sys.argv[2]}").write_bytes(bytes(2 << 20))

threading.Thread(target=last).start()
"""


@pytest.mark.long
def test_a_forked_child_and_a_thread_that_outlives_the_script_can_upload(s3):
    command = [sys.executable, "-Wignore", "-c", FORKS_AND_ENDS, s3.url, s3.endpoint.replace("127.0.0.1", "localhost")]
    assert subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stderr == ""
    assert [s3.get(name) for name in ("parent", "child", "last")] == [b"one two", b"child", bytes(2 << 20)]


def keeping_two(folder):
    return Checkpoints(folder, keep=2)


def test_damage_leads_to_an_earlier_checkpoint_and_an_outage_does_not(s3):
    folder = keeping_two(s3.url)
    for position in (1, 2, 3):
        folder.write(state_at(position), TRAINS)
    assert {key[:18] for key in set(s3.keys())} == {"position-000000002", "position-000000003"}
    for pattern in ("list-type", r"GET .*03.*\.pt"):
        with s3.outage(pattern), pytest.raises(CheckpointError, match="outage"):
            folder.furthest(TRAINS)
    older, newer = (key for key in sorted(s3.keys()) if key.endswith(".pt"))
    s3.put(newer, s3.get(newer)[:-40])
    assert folder.furthest(TRAINS)["model"]["a"].tolist() == [2, 2, 2]
    s3.client.delete_object(Bucket=s3.bucket, Key=f"job/{older}")
    with pytest.raises(CheckpointError, match="To begin the training again"):
        folder.furthest(TRAINS)


@pytest.mark.long
def test_a_checkpoint_from_a_disk_counts_in_a_bucket_and_outlasts_diverged_ones(s3, tmp_path):
    keeping_two(tmp_path).write(state_at(1), TRAINS)
    for file in filter(os.path.isfile, tmp_path.rglob("*")):
        s3.put(str(file.relative_to(tmp_path)), file.read_bytes())
    for position in (2, 3, 4):
        keeping_two(s3.url).write({"position": position, "model": {"a": torch.full((3,), torch.nan)}}, TRAINS)
    assert keeping_two(s3.url).positions() == [4, 3, 1] and keeping_two(s3.url).furthest(TRAINS)["position"] == 1


def test_the_shards_of_another_front_end_are_refused(s3):
    s3.put("position-000000001-1/shard-0-of-2.json", b"{}")
    with pytest.raises(StateMismatchError, match="are sharded"):
        keeping_two(s3.url).furthest(TRAINS)


def test_abandoned_uploads_are_aborted_and_an_earlier_run_writes_no_more(s3):
    first = joined(s3.url, "first")
    for name in ("other", "position-000000001.pt", "position-000000009.pt"):
        s3.client.create_multipart_upload(Bucket=s3.bucket, Key=f"job/{name}")
    first.write(state_at(2), TRAINS)
    assert sorted(s3.uploads()) == ["other", "position-000000009.pt"]
    first.lease.close()
    second = joined(s3.url, "second")
    with pytest.raises(CheckpointError, match=r"run 'second'. has taken over"):
        first.write(state_at(3), TRAINS)
    assert s3.uploads() == ["other"] and second.positions() == [2]


def test_an_object_that_is_stored_short_is_deleted_or_else_displaces_no_checkpoint(s3, monkeypatch):
    folder, size = keeping_two(s3.url), Url.size

    def cut(url):
        if url.name == "position-000000002.pt" and len(whole := s3.get(url.name)) > 100:
            s3.put(url.name, whole[:100])
        return size(url)

    folder.write(state_at(1), TRAINS)
    with monkeypatch.context() as cutting:
        cutting.setattr(Url, "size", cut)
        with pytest.raises(OSError, match="has 100 of the"):
            folder.write(state_at(2), TRAINS)
    assert folder.positions() == [1]
    s3.put("position-000000002.pt", b"of a writer that was killed before it could delete it")
    folder.write(state_at(3), TRAINS)
    assert folder.positions() == [3, 2, 1]
    folder.write(state_at(4), TRAINS)
    assert folder.positions() == [4, 3]


def test_a_failed_upload_leaves_the_whole_object_that_it_was_to_replace(s3):
    folder = keeping_two(s3.url)
    folder.write(state_at(1), TRAINS)
    with s3.outage(r"^PUT .*\.pt", how=403), pytest.raises(OSError, match="outage"):
        folder.write(state_at(1, size=1000), TRAINS)
    assert folder.furthest(TRAINS)["model"]["a"].tolist() == [1, 1, 1]


def test_after_a_failed_upload_the_training_does_not_wait_for_the_next(s3):
    saver = Saver(Checkpoints(s3.url), 2, patience=60)

    def save(position):
        assert saver.due(position, first=True)
        saver.copy(position, lambda: state_at(position), TRAINS)
        saver.write_last(position)

    with s3.outage():
        save(5)
        assert not saver.finish()
    with s3.hold() as met, pytest.MonkeyPatch.context() as patch:
        save(6)
        assert met.wait(60)
        patch.setattr(saver, "waiting", lambda: pytest.fail("it waits"))
        saver.keep_up(7)
    assert saver.finish() and s3.keys() == ["position-000000006.json", "position-000000006.pt"]
