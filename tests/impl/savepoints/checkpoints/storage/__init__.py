"""Storage that fails as its documentation says, below the real client.

strikes.py      which requests a fault hits
bucket.py       S3 and GCS, in the HTTP server
mounts.py       NFS, Mountpoint and gcsfuse, in the system calls
operations.py   what coxless does there, and what has to hold afterwards

Each request of a write, a prune, a resume, a rollback and a lease fails once, and then for good. Faults that the
clients retry hit all requests of one run, which has to succeed. A new job then has to resume the last announced
checkpoint or a newer one, and a second job must not get the lease. The gate runs a sample, and the campaign
`platforms/storage` all.

S3 fails in moto's server, so the retries of botocore and s3fs run: throttling, an expired token, an error within a 200,
a reset within a body, a lost reply, a short object, a stale listing. A mount has an I/O error, a lost reply, an error
at `close`, a short file, a stale listing, or a power loss that keeps only what is durable there.

That campaign also runs gcsfs on an imitation of GCS, and adlfs on Azurite, with the least rights and without faults. Of
the real mounts only rclone's runs, to show that it is refused.
"""
