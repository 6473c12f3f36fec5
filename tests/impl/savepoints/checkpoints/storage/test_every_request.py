"""Whichever request fails, a new job resumes the last announced checkpoint or a newer one."""

import hashlib
import logging
import re
import shutil
from collections import Counter

import pytest

from coxless.errors import CheckpointError
from tests.impl.savepoints.checkpoints.storage.bucket import Bucket
from tests.impl.savepoints.checkpoints.storage.mounts import Crash, Gcsfuse, Mountpoint, Nfs
from tests.impl.savepoints.checkpoints.storage.operations import (
    DataParallel,
    Renew,
    Resume,
    ResumeDataParallel,
    RollBack,
    Write,
)
from tests.impl.savepoints.checkpoints.storage.strikes import EACH, FOR_GOOD, ONCE, TWICE, Strike, files_in, write_files

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:torch.distributed is .*unavailable")]
OPERATIONS = Write, Resume, RollBack, Renew, DataParallel, ResumeDataParallel
RETRIED = {
    "throttling": TWICE,
    "a reset within a body": TWICE,
    "too many requests": ONCE,
    "an error within a 200": ONCE,
}
"""The clients get over so many of these in a row."""
_RANDOM = re.compile(r"\b[0-9a-f]{8}\b")


@pytest.fixture
def sweep(request, tmp_path, monkeypatch, caplog):
    """Strikes each request that matches, in a run of its own. Returns how many runs succeed and fail."""
    caplog.set_level(logging.ERROR)

    def run(kind, operation_kind, fault, repeats=(ONCE, FOR_GOOD), matching=""):
        storage = Bucket(request.getfixturevalue("s3"), monkeypatch) if kind is Bucket else kind(tmp_path)
        operation, checked = operation_kind(tmp_path / "before"), set()
        before = files_in(tmp_path / "before")

        def attempt(strike):
            storage.load(before, operation.stale)
            try:
                try:
                    with storage.struck(strike):
                        result = operation.run(storage.place)
                except OSError, CheckpointError, Crash:
                    result = None
                for image in storage.images():
                    digests = sorted((_RANDOM.sub("", k), hashlib.sha1(v).digest()) for k, v in image.items())
                    if (key := (result, *digests)) not in checked:
                        checked.add(key)
                        shutil.rmtree(tmp_path / "image", ignore_errors=True)
                        operation.check(write_files(tmp_path / "image", image), result)
            except BaseException as error:
                error.add_note(str(strike))
                raise
            return "succeeds" if result else "fails"

        control, chosen = Strike(fault), [EACH]
        if matching is not EACH:
            assert attempt(control) == "succeeds"
            chosen = [nth for nth, each in enumerate(control.seen) if re.search(matching, each)]
        strikes = [Strike(fault, nth, times) for nth in chosen for times in repeats]
        outcomes = Counter(map(attempt, strikes))
        assert strikes and all(each.hit for each in strikes)
        print(f"{kind.__name__}, {operation_kind.__name__}, {fault}: {dict(outcomes)}")
        return outcomes

    return run


def applies(storage, operation, fault):
    if storage is Mountpoint and issubclass(operation, DataParallel):  # it refuses a folder without rename
        return False
    if fault in ("too many requests", "an error within a 200"):  # for good, they end as throttling does
        return False
    return fault != "a short object" or operation in (Write, DataParallel)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("storage", "operation", "fault"),
    [
        (storage, operation, fault)
        for storage in (Nfs, Gcsfuse, Mountpoint, Bucket)
        for operation in OPERATIONS
        for fault in storage.faults
        if applies(storage, operation, fault)
    ],
)
def test_no_fault_of_any_request_loses_an_announced_checkpoint_or_a_lease(sweep, storage, operation, fault):
    repeats, matching = [ONCE] if fault == "a crash" else [ONCE, FOR_GOOD], ""
    if fault in RETRIED:  # once, see the next test. A read that fails for good is as with expired credentials
        repeats, matching = [FOR_GOOD], "^P"
    if (storage, operation) == (Bucket, RollBack) and fault != "a stale listing":  # the rest is as in a resume
        matching = "rollbacks"
    sweep(storage, operation, fault, repeats, matching)


@pytest.mark.long_after_first
@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("fault", RETRIED)
def test_the_retries_of_s3fs_send_all_bytes_again(sweep, fault, operation):
    assert sweep(Bucket, operation, fault, [RETRIED[fault]], EACH) == {"succeeds": 1}


def test_an_object_that_is_stored_short_is_not_announced(sweep):
    assert sweep(Bucket, Write, "a short object", [ONCE], "/model/.metadata") == {"fails": 1}


def test_a_file_that_a_mount_has_cut_is_not_announced(sweep):
    assert sweep(Gcsfuse, Write, "a short file", [ONCE], "savepoint|frozen").keys() == {"fails"}


@pytest.mark.parametrize("operation", [Write, Resume, Renew])
def test_a_stale_listing_hides_no_checkpoint_and_no_lease(sweep, operation):
    assert sweep(Nfs, operation, "a stale listing", [ONCE])["succeeds"]


@pytest.mark.parametrize("operation", [Write, DataParallel])
def test_a_flush_that_fails_is_not_taken_for_one_that_is_unsupported(sweep, operation):
    assert sweep(Nfs, operation, "an I/O error", [ONCE], "^fsync")["fails"] > 1


def test_a_rename_whose_reply_is_lost_is_flushed_before_the_checkpoint_is_announced(sweep):
    assert sweep(Nfs, DataParallel, "a lost reply", [ONCE], "^replace") == {"succeeds": 1}


@pytest.mark.parametrize(("operation", "file"), [(Renew, "lease-a"), (RollBack, "rollbacks")])
def test_without_rename_a_file_that_is_replaced_never_vanishes(sweep, operation, file):
    assert sweep(Mountpoint, operation, "a crash", [ONCE], file)["fails"] > 5


def test_a_rollback_that_exceeds_the_quota_is_not_written_in_place(sweep):
    assert sweep(Nfs, RollBack, "an error at close", [ONCE], "rollbacks") == {"fails": 1}
