"""The four uses of the README work as they are printed: from an installed wheel, in an empty folder."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.project.docs.test_property_tests import write_examples
from tests.project.docs.wheel import activated, install, run

ROOT = Path(__file__).parents[3]
USES = (ROOT / "README.md").read_text(encoding="utf-8").partition("\n## Figures\n")[0]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(900)  # `run` has a timeout for each of its commands
def test_the_command_lines_of_the_four_uses_run_from_a_wheel(tmp_path):
    (extra,) = re.findall(r"^    pip install '.*\[(\w+)\]'$", USES, re.MULTILINE)
    programs = install(tmp_path, extra)
    (empty := tmp_path / "empty").mkdir()
    script = (ROOT / "examples/quickstart.py").read_text(encoding="utf-8")
    (empty / "train.py").write_text(script.replace("sleep(0.2)", "sleep(0)"), encoding="utf-8")
    environment = activated(programs)
    where = run(["python", "-c", "import coxless; print(coxless.__file__)"], cwd=empty, env=environment)
    assert where.startswith(str(tmp_path))

    told = {}
    for line, command in re.findall(r"^    ((?:\w+=\S+ )?coxless (\w+).*)$", USES, re.MULTILINE):
        if "--code" in line:
            shutil.copy(ROOT / "examples/own_code/naive.py", empty)
            flaw = run(line, exits_with=1, shell=True, cwd=empty, env=environment)
        elif command != "serve":  # test_first_minutes.py has the store and its ranks
            told[command] = told.get(command, "") + run(line, shell=True, cwd=empty, env=environment)

    assert list(told) == ["run", "hypothesis", "fuzz", "check", "trace", "picture", "replay", "validate", "report"]
    assert "epoch 9: loss" in told["run"]
    assert told["hypothesis"].count("no run failed") == USES.count("    coxless hypothesis") - 1
    assert "The property 'progress' is violated" in flaw
    assert "with the library on the store tcp" in told["hypothesis"]
    assert "no run failed" in told["fuzz"]
    assert "hardened: holds" in told["check"]
    assert "crashes" in (empty / "crash.svg").read_text(encoding="utf-8")
    assert "steps, no difference" in told["replay"]
    assert "admitted" in told["validate"]
    assert "Steps over time" in (empty / "report.html").read_text(encoding="utf-8")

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
    environment = activated(python.parent)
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


@pytest.mark.processes
def test_the_wheel_has_the_named_traces_and_replays_one_with_the_extra_model(tmp_path):
    environment = activated(install(tmp_path, "model"))
    (empty := tmp_path / "empty").mkdir()
    assert "hardened: no harm" in run(["coxless", "replay", "two_winners"], cwd=empty, env=environment)
    run(["coxless", "picture", "two_winners", "-o", "a.html"], cwd=empty, env=environment)
    assert "</svg>" in (empty / "a.html").read_text(encoding="utf-8")
