"""The README's loop on networks that are slow, lossy, cut or forgetful, and on machines that vanish.

Each job has three ranks on hosts of their own, the default settings and no run id. It has to end with the weights of
plain torch in one process. The tests assert what happens and what is logged; `python -m bench.network` has the times.

loop.py  the program of a rank, and the reference
job.py   starts the ranks on a `Cluster` of tests/impl/launcher/cluster/hosts.py, and follows them
"""
