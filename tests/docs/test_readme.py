"""The four uses of the README work as they are printed: from an installed wheel, in an empty folder."""

import os
import re
import subprocess
import sys
import sysconfig
import venv
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.docs.test_property_tests import write_examples

ROOT = Path(__file__).parents[2]
USES = (ROOT / "README.md").read_text(encoding="utf-8").partition("\n## Figures\n")[0]


def run(*command, **options):
    done = subprocess.run(*command, capture_output=True, text=True, timeout=240, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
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


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(900)  # `run` has a timeout for each of its commands
def test_the_command_lines_of_the_four_uses_run_from_a_wheel(tmp_path):
    (extra,) = re.findall(r"^    pip install '.*\[(\w+)\]'$", USES, re.MULTILINE)
    programs = install(tmp_path, extra)
    (empty := tmp_path / "empty").mkdir()
    script = (ROOT / "examples/quickstart.py").read_text(encoding="utf-8")
    (empty / "train.py").write_text(script.replace("sleep(0.2)", "sleep(0)"), encoding="utf-8")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "COXLESS"))}
    environment["PATH"] = f"{programs}{os.pathsep}{os.defpath}"
    where = run(["python", "-c", "import coxless; print(coxless.__file__)"], cwd=empty, env=environment)
    assert where.startswith(str(tmp_path))

    told = {}
    for line, command in re.findall(r"^    ((?:\w+=\S+ )?coxless (\w+).*)$", USES, re.MULTILINE):
        told[command] = told.get(command, "") + run(line, shell=True, cwd=empty, env=environment)

    assert list(told) == ["run", "hypothesis", "fuzz", "check", "trace", "picture", "replay", "validate"]
    assert "epoch 9: loss" in told["run"]
    assert told["hypothesis"].count("no run failed") == 2 and "with the library on the store tcp" in told["hypothesis"]
    assert "no run failed" in told["fuzz"]
    assert "hardened: holds" in told["check"]
    assert re.search(r"^training, .*: holds$", told["check"], re.MULTILINE)
    assert "crashes" in (empty / "crash.svg").read_text(encoding="utf-8")
    assert "steps, no difference" in told["replay"]
    assert "admitted" in told["validate"]

    listed = run("coxless trace --list", shell=True, cwd=empty, env=environment)
    corpus = {path.name.removesuffix(".itf.json") for path in (ROOT / "traces").rglob("*.itf.json")}
    assert {line.split()[0] for line in listed.splitlines()[2:]} == corpus
    drawn = run("coxless picture without-founding -o a.svg", shell=True, cwd=empty, env=environment)
    following = re.search(r"^To replay: +(.*)$", drawn, re.MULTILINE)[1]
    assert "differs from the mutant, as it must" in run(following, shell=True, cwd=empty, env=environment)


@pytest.mark.long
@pytest.mark.processes
def test_the_property_tests_of_the_manual_pass_and_are_typed_from_a_wheel(tmp_path):
    python = install(tmp_path, "model", "pytest") / "python"
    (empty := tmp_path / "empty").mkdir()
    tests = write_examples(empty)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "COXLESS"))}
    assert f"{tests} passed" in run([python, "-m", "pytest", "-q"], cwd=empty, env=environment)

    (empty / "typed.py").write_text(
        "from coxless_model import Scenario\nfrom coxless_traces import Library\n"
        "reveal_type(Scenario(2).advance().state.participants)\nreveal_type(Library().replay(Scenario(2)))\n"
    )
    (empty / "mypy.ini").write_text("[mypy]\nstrict = true\n[mypy-torch.*,numpy.*]\nfollow_imports = skip\n")
    revealed = run(
        [sys.executable, "-m", "mypy", "--python-executable", python, "typed.py"], cwd=empty, env=environment
    )
    assert re.findall(r'Revealed type is "(.*)"', revealed.replace("builtins.", "")) == ["tuple[int, ...]", "int"]
