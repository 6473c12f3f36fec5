"""Training stacks pin other versions than the project does, so each gets a folder of its own."""

import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from filelock import FileLock


@pytest.fixture(scope="session")
def installed(pytestconfig):
    """Installs exactly these requirements into pytest's cache, once, and returns a PYTHONPATH that begins with them.

    Dependencies are left out, since they would bring another torch. Keywords are environment variables of pip.
    """

    def install(*requirements, **variables):
        key = hashlib.sha256(repr((sys.version, requirements)).encode()).hexdigest()[:16]
        folder = pytestconfig.cache.mkdir("site-packages") / key  # coxless tells libraries from scripts by that name
        with FileLock(f"{folder}.lock"):
            if not folder.exists():
                partial = tempfile.mkdtemp(dir=folder.parent)
                command = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-compile", "--target"]
                subprocess.run([*command, partial, *requirements], env=os.environ | variables, check=True)
                Path(partial).rename(folder)
        return os.pathsep.join(filter(None, (str(folder), (os.environ | variables).get("PYTHONPATH"))))

    return install


@pytest.fixture(scope="session")
def deepspeed_path(installed):
    """A PYTHONPATH with DeepSpeed, of which nothing is compiled."""
    path = installed(
        *("ninja==1.13.2", "hjson==3.1.0", "msgpack==1.2.4", "py-cpuinfo==9.0.0", "einops==0.8.2", "wheel==0.48.0")
    )
    return installed("--no-build-isolation", "deepspeed==0.20.4", PYTHONPATH=path, DS_ACCELERATOR="cpu")
