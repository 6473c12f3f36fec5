"""Environment variables that keep TCPStore from stalling, and gRPC from printing log lines.

They must be set before the process imports torch or gRPC.

TCPStore writes the host names of its peers to its log, and waits for a reverse DNS lookup of each. It does so in every
wait that times out, in every constructor of a client, and for each new connection on the server's event loop. With a
slow resolver each lookup takes seconds.
"""

import os
from collections.abc import MutableMapping

from coxless.protocol.variables import set_default

QUIET = {
    # Without log lines there are no lookups. Otherwise wait(10 ms) took 5 s now and then.
    "TORCH_CPP_LOG_LEVEL": "ERROR",
    # Limits the remaining lookups to one second.
    "RES_OPTIONS": "timeout:1 attempts:1",
    # Only etcd needs it. Without this, gRPC prints a line to stderr at each fork, so for each data loader worker.
    "GRPC_VERBOSITY": "ERROR",
}


def quiet_torch(environment: MutableMapping[str, str] = os.environ) -> None:
    """Set the variables in `environment`, unless the user has set them already."""
    for name, value in QUIET.items():
        set_default(environment, name, value)
