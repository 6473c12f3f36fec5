"""What coxless needs of a checkpoint folder. A job tries it before its first step, and so does `coxless doctor`.

The folder has to create, list, read, replace and delete a file. A listing or a read may be stale for 5 s. Locks are not
needed, and only `DataParallel` needs rename. Without rename, as on Mountpoint for S3, the weights are uploaded twice.
"""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from coxless.errors import CheckpointError
from coxless.protocol.text import printable
from coxless.storage import disks, files
from coxless.storage.buckets import NoBucketError
from coxless.storage.files import Place
from coxless.storage.recognition import MANIFEST, STEP, folder_of_step, step_in_manifest

_IN_A_CHECKPOINT = re.compile(r"(.*)/savepoint-(\d{1,15})(?:/.*)?")
_PART = re.compile(
    r"(.*?)((?:/shard-\d+-of-\d+)?(?:/[\w-]*position-(\d{9,15})(?:\.pt)?|/savepoint-(\d{9,15})(?:/[^/]*)?)?)", re.DOTALL
)


def probe(folder: Place) -> None:
    """Create, list, replace, read and delete a small file. Raises OSError, which names the operation that fails."""
    name = files.new_probe_name()
    try:
        with _operation("created"):
            files.put(folder, name, b"first")
        with _operation("listed"):
            files.await_listed(folder, name)
        with _operation("read"):
            _expect(folder / name, b"first")
        with _operation("replaced"):
            files.put(folder, name, b"later")
            _expect(folder / name, b"later")
    except OSError:
        with suppress(OSError):
            files.remove(folder / name)
        raise
    with _operation("deleted"):
        files.remove(folder / name)
        if not disks.poll(lambda: files.size_of(folder / name) is None):
            raise OSError(f"{name} is still there")


def _expect(path: Place, content: bytes) -> None:
    if not disks.poll(lambda: path.read_bytes() == content):
        raise OSError(f"after {disks.CACHED:g} s, a read still returns other bytes than were written")


@contextmanager
def _operation(participle: str) -> Iterator[None]:
    try:
        yield
    except NoBucketError:
        raise
    except OSError as error:
        named = OSError(f"a file cannot be {participle} ({error.strerror or error})")
        named.errno = error.errno
        raise named from None


def refusal(folder: Place, error: OSError) -> CheckpointError:
    """The error for a folder that has failed before the first step, with the way out."""
    way_out = "Give a folder that answers, and in which this user can list, read, create and delete files"
    if isinstance(folder, Path):
        way_out += ". For a mounted bucket give its URL, such as s3://bucket/folder"
    return CheckpointError(f"no checkpoint can be written to {folder}: {error}. {way_out}")


def refuse_single_checkpoint(folder: Place) -> None:
    """Raise CheckpointError if the folder is one checkpoint, in which a job would begin at step 0. Raises OSError."""
    if any(map(STEP.fullmatch, names := _names_in(folder))):  # up to 0.5.0 a job could train there
        return
    for path in (os.path.abspath(folder), os.path.realpath(folder)) if isinstance(folder, Path) else (folder.path,):
        if found := _IN_A_CHECKPOINT.fullmatch(path):
            parent = Path(found[1] or "/") if isinstance(folder, Path) else replace(folder, path=found[1])
            if STEP.fullmatch(f"savepoint-{found[2]}") or _is_known_to_have_steps(parent):
                raise CheckpointError(
                    f"{folder} names one checkpoint, and --checkpoint takes the folder of all. To go on from that "
                    f"step, give --checkpoint {shlex.quote(str(parent))} --resume-from {int(found[2])}"
                )
    with suppress(PermissionError):  # the rights may begin below the folder's own name
        if not (names or isinstance(folder, Path)) and folder.size():
            raise CheckpointError(f"{folder} is a file: give --checkpoint the folder that holds the checkpoints")
    if MANIFEST in names:
        with suppress(ValueError):  # a huge file of the user
            if (step := step_in_manifest(files.read_metadata(folder / MANIFEST))) is not None:
                raise CheckpointError(
                    f"{folder} is one checkpoint, and --checkpoint takes the folder of all. To go on from it, move it "
                    f"to FOLDER/{folder_of_step(step)}, and give --checkpoint FOLDER --resume-from {step}"
                )


def refuse_part(folder: Place) -> None:
    """Raise CheckpointError if a path names a shard's folder or one checkpoint, and not the folder of all."""
    path = os.path.abspath(folder) if isinstance(folder, Path) else folder.path
    if (found := _PART.fullmatch(path)) and found[2]:
        parent = Path(found[1] or "/") if isinstance(folder, Path) else replace(folder, path=found[1])
        step = f", and choose step {int(found[3] or found[4])}" if found[3] or found[4] else ""
        raise CheckpointError(printable(f"{folder} is a part of a job's checkpoint folder: give {parent}{step}"))


def _is_known_to_have_steps(folder: Place) -> bool:
    with suppress(PermissionError):
        return any(map(STEP.fullmatch, _names_in(folder)))
    return False


def _names_in(folder: Place) -> list[str]:
    try:
        return files.names_in(folder)
    except FileNotFoundError:
        return []
