"""Installs a CUDA build of torch for the stand-in, into a virtual environment of its own."""

import os
import subprocess
import sys
import venv

from tests.gpu.jobs import ROOT

VERSIONS = ("2.15.0", "2.16.0")
"""The first release with a build for Python 3.15, and the newest that is supported."""


def install(version):
    """Return the environment's interpreter. pip runs only if the requirements have changed."""
    folder = ROOT / ".venv" / f"cuda-{version}"
    python, stamp, constraints = folder / "bin/python", folder / "installed", folder / "constraints.txt"
    inputs = (ROOT / "constraints.txt", ROOT / "pyproject.toml")
    if stamp.exists() and all(each.stat().st_mtime < stamp.stat().st_mtime for each in inputs):
        return python
    print(f"Installing torch {version} for CUDA into {folder}: about 6 GB", flush=True)
    venv.create(folder, symlinks=True)
    pins = inputs[0].read_text(encoding="utf-8").splitlines(keepends=True)
    constraints.write_text("".join(pin for pin in pins if not pin.startswith("torch==")), encoding="utf-8")
    pip = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile"]
    options = {"cwd": ROOT, "env": os.environ | {"PIP_CONSTRAINT": str(constraints.relative_to(ROOT))}, "check": True}
    packages = [f"torch=={version}", "--editable", ".[transformers,lightning]", "pydantic"]  # the last for DeepSpeed
    subprocess.run([*pip, *packages], **options)
    subprocess.run([*pip, "cuda-toolkit[cccl,crt,nvml]"], **options)  # headers, of the version that torch has chosen
    stamp.touch()
    return python
