"""Installs the wheel into a new environment, without a download."""

import os
import subprocess
import sys
import sysconfig
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[3]


def run(*command, exits_with=0, **options):
    done = subprocess.run(*command, capture_output=True, text=True, timeout=240, **options)
    assert done.returncode == exits_with, f"{command}\n{done.stdout}{done.stderr}"
    assert "NumPy" not in done.stdout + done.stderr, "torch warns if it is imported without numpy"
    return done.stdout


def required_by(name, extras, own):
    """The names of all distributions that one needs with these extras. `own` is that of the wheel."""
    for each in map(Requirement, (own if name == "coxless" else metadata.distribution(name)).requires or ()):
        if each.marker is None or any(each.marker.evaluate({"extra": extra}) for extra in (*extras, "")):
            yield each.name
            yield from required_by(each.name, each.extras, own)


def install(folder, extra, *others):
    """Install the wheel into a new environment, and link there only what the extra and `others` require.

    Returns its `bin`.
    """
    run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder], cwd=ROOT)
    venv.create(folder / "env", symlinks=True)
    pip = [sys.executable, "-m", "pip", "--python", folder / "env/bin/python"]
    run([*pip, "install", "--no-deps", "--no-index", "--no-compile", *folder.glob("*.whl")])
    site = Path(sysconfig.get_path("purelib", "venv", {"base": folder / "env"}))
    (own,) = metadata.distributions(name="coxless", path=[str(site)])
    wanted = {*required_by("coxless", [extra], own), *others}.union(*(required_by(each, [], own) for each in others))
    for needed in map(metadata.distribution, wanted - {"coxless"}):
        for top in {file.parts[0] for file in needed.files} - {"..", "__pycache__"}:
            if not (site / top).exists():
                (site / top).symlink_to(needed.locate_file(top))
    return folder / "env/bin"


def activated(programs):
    """The variables of a user's shell in which only the environment with this `bin` is active."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "COXLESS"))}
    return environment | {"PATH": f"{programs}{os.pathsep}{os.defpath}"}
