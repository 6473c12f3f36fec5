"""Environment variables for the processes of a job. They must be set before a process imports torch or gRPC.

TCPStore writes the host names of its peers to its log, and waits for a reverse DNS lookup of each. It does so in every
wait that times out, in every constructor of a client, and for each new connection on the server's event loop. With a
slow resolver each lookup takes seconds.
"""

import os
from collections.abc import Mapping, MutableMapping

from coxless.protocol.variables import SHORT_DNS_TIMEOUT, set_default, variable

LOGS = {
    # Without log lines there are no lookups. Otherwise wait(10 ms) took 5 s now and then.
    "TORCH_CPP_LOG_LEVEL": "ERROR",
    # Only etcd needs it. Without this, gRPC prints a line to stderr at each fork, so for each data loader worker.
    "GRPC_VERBOSITY": "ERROR",
}
"""All that `import coxless` sets."""
QUIET = LOGS | SHORT_DNS_TIMEOUT
MALLOC = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(64 << 20)}
"""Where glibc's own thresholds end up after a large block is freed (mallopt(3)). Below them it gives back the gradients
that each step frees, and the next backward pass faults their pages in again."""


def quiet_torch(environment: MutableMapping[str, str] = os.environ, variables: Mapping[str, str] = QUIET) -> None:
    """Set the variables in `environment`, unless the user has set them already."""
    for name, value in variables.items():
        set_default(environment, name, value)


def hide_torch_backtraces() -> None:
    """For a command that reports each failed connection itself. A TCPStore would add a C++ backtrace to that.

    `putenv` leaves `os.environ` as it is, so the ranks keep their level.
    """
    if variable("TORCH_CPP_LOG_LEVEL", os.environ) == LOGS["TORCH_CPP_LOG_LEVEL"]:
        os.putenv("TORCH_CPP_LOG_LEVEL", "FATAL")
