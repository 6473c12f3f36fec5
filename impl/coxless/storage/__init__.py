"""Files in a checkpoint folder or a bucket, for both ways to train. It knows no checkpoint's content.

folder.py        `CheckpointFolder`, on which both kinds of checkpoint and rescue folders build. Start here
retention.py     which checkpoints stay, and rollbacks.py which ones `--resume-from` has chosen or set aside
listing.py       a row of `coxless checkpoints`, and exports.py the formats of `coxless export`
files.py         reads, writes and deletes at a `Place`, which is a path or a URL
disks.py         what a mounted file system needs beyond `fsync`, and flushing.py the flush of a large file
objects.py       the URL of a bucket, buckets.py the requests of each client, and transfers.py parallel transfers
activity.py      signs that a slow storage still answers
requirements.py  tests a folder before the first step, and mounts.py refuses a mount that delays its writes
recognition.py   recognizes the checkpoint of a savepoint, so that no job takes it for an empty folder
ownership.py     which job may write, and renewal.py the leases that keep another one out
backoff.py       when a failed final checkpoint is retried
"""
