"""Runs pytest with another copy of the library, in a process forked from one that has imported torch.

The import would take longer than most tests.
"""

import gc
import multiprocessing
import os
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]

NOT_RUN = 70
"""The exit code if the tests did not begin. Those of pytest go up to 5."""

_OURS = ("coxless", "coxless_model", "coxless_traces", "tests")

_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["torch.distributed", "torch._dynamo", "pytest", "hypothesis"])


def run(tests: Sequence[str], folder: str, seconds: float) -> tuple[int | None, str]:
    """Run those of these tests that the gate runs, with the library in `folder` instead of the installed one.

    Returns pytest's exit code, which is None if the tests did not end within so many seconds, and its output.
    """
    output = Path(folder) / "output"
    output.touch()
    process = _processes.Process(target=_pytest, args=([str(TESTS / test) for test in tests], folder, str(output)))
    process.start()
    process.join(seconds)
    if process.exitcode is not None:
        return process.exitcode, output.read_text(errors="replace")
    assert process.pid is not None
    with suppress(ProcessLookupError):  # it has not made its session yet
        os.killpg(process.pid, 9)
    process.kill()
    process.join()
    return None, f"{output.read_text(errors='replace')}\nThe tests did not end in {seconds:.0f} s."


def _pytest(tests: Sequence[str], folder: str, output: str) -> None:
    """End the process with the exit code of pytest, or with NOT_RUN if it did not begin.

    A crash before that does not count as a failed test.
    """
    code = NOT_RUN
    try:
        gc.freeze()
        os.setsid()
        os.chdir(TESTS.parent)
        for descriptor, path in ((0, os.devnull), (1, output), (2, output)):
            os.dup2(os.open(path, os.O_RDWR | os.O_APPEND), descriptor)
        sys.path.insert(0, folder)
        sys.dont_write_bytecode = True
        os.environ |= {"PYTHONPATH": folder, "PYTHONDONTWRITEBYTECODE": "1"}
        # All processes that fork share one server, and other tests may have made it import the installed library.
        for name in [name for name in sys.modules if name.partition(".")[0] in _OURS]:
            del sys.modules[name]
        import coxless

        if str(coxless.__file__).startswith(folder):
            options = ["-x", "-q", "--durations=0", "-p", "no:cacheprovider", "-p", "no:xdist", "--no-header"]
            code = int(pytest.main([*options, "-m", "not long", *tests]))
            sys.stdout.flush()
    except BaseException:
        traceback.print_exc()
        raise
    finally:
        os._exit(code)  # threads that a fault has left waiting are not waited for
