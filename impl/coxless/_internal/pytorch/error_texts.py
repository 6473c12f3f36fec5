"""What torch, Gloo and NCCL say only in the text of an error. It imports no torch, so that the launcher can use it."""

import re

NCCL_WATCHDOG = "Watchdog caught collective operation timeout"
_WATCHDOG_TIMEOUT = re.compile(
    rf"{NCCL_WATCHDOG}|\[TC\]\S* (Operation timed out after|Aborting process on rank \d+ due to timeout)"
)
_WATCHDOG_ERROR = re.compile(
    r"(?:watchdog thread terminated with exception:|\[TC\]\S* Aborting process on rank \d+ due to(?: error -)?"
    r"|\[TC\]\S* CUDA error during \w+ event query:) (.+)"
)
"""The backend nccl2 marks its lines with [TC]. Without that, curl's timeout would match too."""
_OWN = re.compile(r"(cuda|hip) (error|failure)|out of memory|NCCL error.*invalid (argument|usage)", re.IGNORECASE)
_OF_A_GPU = re.compile(
    r"\b(CUDA|HIP) (error|failure|unknown error|driver|out of memory)|\bno (\w+ )?GPUs? |NVIDIA driver|requested gpu",
    re.IGNORECASE,
)
_OF_GLOO = re.compile(r"gloo/|pair closure|Timed out waiting")
_OF_A_PEER = re.compile(r"by peer|closed|broken pipe|timed? ?out|remote|abort", re.IGNORECASE)


def watchdog_error(line: str) -> str:
    """The error that the watchdog of either NCCL backend reports in a line of stderr, or ""."""
    if _WATCHDOG_TIMEOUT.search(line):
        return NCCL_WATCHDOG
    found = _WATCHDOG_ERROR.search(line)
    return found[1].replace("timeout watchdog", "watchdog") if found else ""  # its name does not mean a timeout


def is_of_a_gpu(message: str) -> bool:
    """Whether the error says that a GPU is missing, broken or full."""
    return _OF_A_GPU.search(message) is not None


def is_of_gloo(message: str) -> bool:
    """Whether Gloo has raised the error. It has no class of its own, and mostly names one of its source files."""
    return _OF_GLOO.search(message) is not None


def is_invalid_usage(message: str) -> bool:
    """Whether NCCL has refused to connect, as it does if two ranks have the same GPU."""
    return "NCCL" in message and "invalid usage" in message


def is_own_error(message: str) -> bool:
    """Whether a backend's error is about this rank's device or arguments, so that no peer has caused it."""
    return _OWN.search(message) is not None and "peer GPU" not in message


def is_of_a_peer(message: str) -> bool:
    """Whether a backend's error is what a peer's failure or absence looks like."""
    return _OF_A_PEER.search(message) is not None


def is_timeout(message: str) -> bool:
    """Whether a wait was in vain, rather than its connection lost."""
    return re.search("timed? ?out", message, re.IGNORECASE) is not None


def is_silent_server(message: str) -> bool:
    """Whether a TCPStore has given up on an answer, rather than been refused."""
    return "Socket Timeout" in message


def is_no_store(message: str) -> bool:
    """Whether something else than a TCPStore has answered."""
    return "Ping failed" in message


def reason_of(error: BaseException) -> str:
    """What the backend says, without the place in its source and its advice."""
    line = str(error).partition("\n")[0].partition(" This is typically")[0]
    if cause := str(error).partition("\nLast error:\n")[2].partition("\n")[0]:  # NCCL names it last
        line = f"{line}: {cause}"
    return re.sub(r"^\[[^\]]*:\d+\] ", "", line) or type(error).__name__
