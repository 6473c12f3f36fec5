"""The commands that start their training in a child process, and the lines that protect it."""

import shlex
import shutil
from collections.abc import Sequence

_RUN = "coxless run --ranks N --savepoints"
_LINES = {
    "torchrun": "coxless run --savepoints TORCHRUN_OPTIONS SCRIPT",
    "deepspeed": f"{_RUN} SCRIPT",
    "accelerate": f"{{accelerate}} {_RUN} SCRIPT",
    "llamafactory-cli": f"{_RUN} -m llamafactory.launcher",
    "lmf": f"{_RUN} -m llamafactory.launcher",
    "swift": f"{_RUN} -m swift.cli.{{method}}",
    "trl": f"{_RUN} -m trl.scripts.{{method}}",
}


def no_such_script(script: str, arguments: Sequence[str]) -> str:
    """The error message for a SCRIPT that is no file."""
    if script in _LINES:
        from coxless.savepoints.trainers.children.advice import AROUND_ACCELERATE

        method = arguments[0] if arguments and arguments[0].isidentifier() else "sft"
        return (
            f"{script!r} is a command that trains in child processes, which coxless would not protect. Start them "
            f"with:\n    {_LINES[script].format(method=method, accelerate=AROUND_ACCELERATE)} ARGUMENTS"
        )
    path = shutil.which(script)
    if path and _is_python_script(path):
        return f"there is no file {script!r}; to run that Python script, give its path: {shlex.quote(path)}"
    program = "; to run that program, add --no-python" if path else ""
    return f"there is no file {script!r}; to run a module, add -m{program}"


def _is_python_script(path: str) -> bool:
    """Return whether a program begins by naming Python as its interpreter."""
    try:
        with open(path, "rb") as file:
            first, second = file.readline(4096), file.readline(4096)
    except OSError:
        return False
    # If Python's path is long or has a space, pip and uv name it in a second line that is valid in sh and Python.
    return first.startswith(b"#!") and b"python" in (second if second.startswith(b"'''exec'") else first)
