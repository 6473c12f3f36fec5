"""Storage that fails as its documentation says, below the real client.

strikes.py      which requests a fault hits
bucket.py       S3 and GCS, in the HTTP server
mounts.py       NFS, Mountpoint and gcsfuse, in the system calls
operations.py   what coxless does there, and what has to hold afterwards
"""
