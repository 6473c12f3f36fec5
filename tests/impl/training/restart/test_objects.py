"""Files in object storage, against a real S3 server."""

import gc
import logging
import os
import traceback
from urllib.parse import quote

import pytest
import torch

from coxless.stores.objects import PART, NoBucketError, locate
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


@pytest.mark.parametrize("how", [503, 404, 403, pytest.param("reset", marks=pytest.mark.long)])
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
