"""Parallel uploads and downloads, and the signs of progress of a write. boto3 reads the reference."""

import errno
import os
import random
import threading
import time

import pytest
import xxhash

from coxless.savepoints.checkpoints import stored_slots
from coxless.savepoints.messages import memory_file
from coxless.storage import activity, files, flushing, transfers
from coxless.storage.objects import locate
from tests.project.tiers.polling import until

PART = 1000


@pytest.fixture
def bucket(s3, monkeypatch):
    """With tiny parts."""
    monkeypatch.setattr("moto.s3.models.S3_UPLOAD_PART_MIN_SIZE", PART)
    for name in ("PART", "_FIRST_PIECE"):
        monkeypatch.setattr(transfers, name, PART)
    return locate(s3.url)


def upload(folder, contents, progress=lambda: None):
    with files.Files(folder, progress) as output:
        for name, content in contents.items():
            output.create(name).write(content)
        return output.sync()


def download(path, checksum):
    with open(stored_slots.open_verified(path, checksum, lambda _: memory_file("test"), lambda: None), "rb") as file:
        return file.read()


@pytest.mark.slow
def test_files_of_any_size_go_up_and_come_down_whole(s3, bucket):
    contents = {str(size): random.Random(size).randbytes(size) for size in (0, 1, 999, 1000, 1001, 2000, 20_500)}
    for name, checksum in upload(bucket, contents).items():
        assert s3.get(name) == contents[name] == download(bucket / name, checksum)
    assert not s3.uploads()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["a part fails", "it is cancelled"])
def test_an_upload_that_breaks_off_sends_no_more_and_leaves_nothing(s3, bucket, end):
    def progress():
        if end == "it is cancelled" and len(s3.requests) > 5:
            raise TimeoutError("cancelled")

    pattern = r"partNumber=3\b" if end == "a part fails" else "no request"
    with s3.outage(pattern, how=403), pytest.raises(OSError, match=r"outage|cancelled"):
        upload(bucket, {"small": b"x", "large": bytes(1000 * PART)}, progress)
    assert s3.keys() == s3.uploads() == [] and len(s3.requests) < 100


@pytest.mark.slow
def test_a_download_that_ends_early_is_an_outage_and_wrong_bytes_are_damage(s3, bucket):
    s3.put("file", bytes(3500))
    with pytest.raises(OSError, match="has given 500"):
        download(bucket / "file", files.Checksum(3600, xxhash.xxh3_64_hexdigest(bytes(3600))))
    with pytest.raises(ValueError, match="does not match its checksum"):
        download(bucket / "file", files.Checksum(3500, "0"))


def test_no_request_starts_after_a_full_window_has_failed():
    window, started = transfers.Window(), []

    def refused(body):
        raise OSError("refused")

    for _ in range(8):
        window.send(refused, b"part")
    with pytest.raises(OSError, match="refused"):
        window.send(started.append, b"part")
    assert started == []


@pytest.mark.parametrize("sizes", [[24 * PART], [PART // 2] * 24, [PART + 1] * 12])
def test_eight_requests_are_in_flight_and_never_more_however_the_bytes_are_divided(sizes, monkeypatch):
    monkeypatch.setattr(transfers, "PART", PART)
    window, together, running, counts = transfers.Window(), threading.Barrier(8, timeout=60), [], []

    def request(method, **arguments):
        if "Body" in arguments:
            running.append(1)
            counts.append(len(running))
            together.wait()
            running.pop()
        return {"UploadId": "id"}

    for size in sizes:
        transfers.Upload(request, window).write(bytes(size))
    window.finish()
    assert (len(counts), max(counts)) == (24, 8)


def test_a_download_is_eight_pieces_ahead_of_its_reader_and_no_more():
    together, asked = threading.Barrier(8, timeout=60), []

    def fetch(start, end):
        asked.append(start)
        together.wait()
        return bytes(end - start)

    next(transfers.download(fetch, 0, 40 << 30, parallel=True))
    assert len(asked) == 8


def test_a_slow_part_shows_progress_while_its_bytes_move_and_none_while_it_hangs(monkeypatch):
    monkeypatch.setattr(transfers, "_POLL", 0.005)
    signs = []

    def request(body):
        time.sleep(0.05)
        assert not signs
        until(lambda: body.open().read(1) and signs)

    window = transfers.Window(lambda: signs.append(1))
    window.send(request, bytes(1 << 20))
    window.finish()
    assert len(signs) > 1


def test_a_flush_announces_each_range_and_then_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(flushing, "RANGE", 4096)
    announced = []
    with activity.reported_to(announced.append):
        upload(tmp_path, {"file": bytes(10_000)})
    assert announced[:4] == [4096, 4096, 10_000, 0]


def test_the_error_of_a_range_is_raised_although_the_last_flush_would_succeed():
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        flushing.flush(-1, 2 * flushing.RANGE)
