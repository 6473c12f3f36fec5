"""Judges the mount of a checkpoint folder by its kind, since no probe from one machine can see a mount's caches.

A mount that delays its writes confirms a file from the local disk, and uploads it later. Its deletions do not wait. So
a prune can empty the bucket before any newer checkpoint has arrived there.

Such mounts are refused without `--allow-delayed-writes`: rclone (including SkyPilot's `MOUNT_CACHED`), SageMaker's
checkpoint folder, S3QL, davfs2 and Google Drive.
"""

import json
import os
import posixpath
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coxless.errors import CheckpointError
from coxless.protocol.text import printable
from coxless.storage import disks
from coxless.storage.files import Place

_DELAYING = {"rclone": "rclone", "s3ql": "S3QL", "davfs": "davfs2", "drive": "Google Drive"}
"""Display names, by FUSE subtype, of the clients that upload only after `fsync` and `close` have returned.

rclone always counts, since the mount table hides its cache mode.
"""
_BUCKETS = {
    **dict.fromkeys(("mountpoint-s3", "s3fs", "goofys", "geesefs"), "s3"),
    **dict.fromkeys(("blobfuse", "blobfuse2"), "az"),
    "gcsfuse": "gs",
}
"""The URL scheme of a mounted bucket, by FUSE subtype or source."""
_SAFE = {"glusterfs", "ceph-fuse", "fuse-overlayfs"}
"""FUSE clients whose `fsync` reaches the storage."""
_RCLONE_SCHEMES = {"gcs|google|^:?gs": "gs", "azure|^:?az": "az"}
"""The URL scheme of an rclone remote, by a regex on the remote's name."""
_SAGEMAKER_FOLDER = "/opt/ml/checkpoints"
_SAGEMAKER_CONFIG = "/opt/ml/input/config/checkpointconfig.json"


class _Delay(NamedTuple):
    """The cause of a folder's delayed uploads, and an example of the bucket URL to use instead."""

    cause: str
    url: str = "s3://BUCKET/FOLDER"


def check(folder: Place, *, allow_delayed_writes: bool) -> str | None:
    """Return a warning if the folder's mount is not known to be safe. The call hangs if that mount does.

    Raises:
        CheckpointError: The mount is known to delay its writes, and that is not allowed.
    """
    if not isinstance(folder, Path):
        return None
    path, name = Path(os.path.realpath(folder)), printable(str(folder))
    mount = disks.mount_of(path)
    client = _fuse_client(mount)
    if delay := _delay_of_sagemaker(path) or _delay_of(client, mount, path):
        risk = printable(
            f"{name} is {delay.cause}, which uploads a file after it has confirmed the write. A lost machine can then "
            f"leave no checkpoint at all. Give a bucket's URL instead, such as --checkpoint {delay.url}"
        )
        if allow_delayed_writes:
            return risk
        raise CheckpointError(
            f"{risk}. To use this folder anyway, add --allow-delayed-writes or set COXLESS_ALLOW_DELAYED_WRITES=1"
        )
    if client in _BUCKETS:
        return (
            f"{name} is a bucket mounted with {client}, whose cache can hide what other machines write. "
            f"Give --checkpoint {_BUCKETS[client]}://BUCKET/FOLDER, or mount it without that cache"
        )
    if client and client not in _SAFE:
        return (
            f"{name} is on a FUSE mount that coxless does not know ({printable(client)}). If it delays or caches "
            "writes, checkpoints can be lost. For a mounted bucket give its URL, such as s3://BUCKET/FOLDER"
        )
    return None


def _fuse_client(mount: disks.Mount) -> str:
    """The subtype of a FUSE mount, or else its source; "" for any other mount."""
    kind, _, subtype = mount.kind.partition(".")
    if kind not in ("fuse", "fuse3"):  # fuseblk is a local disk
        return ""
    if not subtype and re.fullmatch(r"https?://[^/:]+(:\d+)?(/.*)?", mount.source):  # davfs2 gives only its server
        return "davfs"
    return subtype or mount.source.partition(":")[0] or kind


def _delay_of(client: str, mount: disks.Mount, path: Path) -> _Delay | None:
    if client not in _DELAYING:
        return None
    delay = _Delay(f"on a mount of {_DELAYING[client]}")
    # rclone's source is REMOTE:BUCKET/FOLDER. Options within the remote may hold a credential.
    if client != "rclone" or not (found := re.fullmatch(r"(:?[\w.+@ -]+)(?:\{[\w-]*\})?:([^/:].*)", mount.source)):
        return delay
    scheme = next((each for pattern, each in _RCLONE_SCHEMES.items() if re.search(pattern, found[1].lower())), "s3")
    below = posixpath.normpath(f"{found[2]}/{mount.root}/{path.relative_to(mount.point)}")
    return delay._replace(url=f"{scheme}://{below}")


def _delay_of_sagemaker(path: Path) -> _Delay | None:
    """Return a `_Delay` if `path` is in the folder that SageMaker copies to S3 in the background, else None."""
    synced, url = _SAGEMAKER_FOLDER, "s3://BUCKET/FOLDER"
    with suppress(OSError, ValueError, AttributeError):
        config = json.loads(Path(_SAGEMAKER_CONFIG).read_bytes())
        synced, url = str(config.get("LocalPath") or synced), str(config.get("S3Uri") or url)
    if not path.is_relative_to(root := os.path.realpath(synced)):
        return None
    return _Delay("in the checkpoint folder of SageMaker", url.rstrip("/") + str(path).removeprefix(root))
