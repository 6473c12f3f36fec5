"""The package that the command starts is the script, even in `site-packages`."""

import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

import pytest

from coxless.savepoints._internal.introspection import started
from coxless.savepoints._internal.introspection.libraries import is_script
from coxless.savepoints.inferred_state.script.sites import InferredSite
from coxless.savepoints.rank.extensions.sites import Site

CONSOLE_SCRIPT = """
import re
import sys
from project.cli import main
if __name__ == '__main__':
    sys.argv[0] = re.sub(r'(-script\\.pyw|\\.exe)?$', '', sys.argv[0])
    sys.exit(main())
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Makes `__main__` a file, as if Python ran that, or its module. Returns a function that gives module globals."""
    site = tmp_path / "site-packages"
    for name, files in {"project": ["project/cli.py", "helpers.py"], "library": ["library/core.py"]}.items():
        (site / f"{name}-1.0.dist-info").mkdir(parents=True)
        (site / f"{name}-1.0.dist-info/RECORD").write_text("".join(f"{each},,\n" for each in files))
    monkeypatch.syspath_prepend(site)

    def run(file, module=None, text=""):
        (path := tmp_path / file).parent.mkdir(exist_ok=True)
        path.write_text(text)
        monkeypatch.setitem(sys.modules, "__main__", main := ModuleType("__main__"))
        vars(main).update(__file__=str(path), __spec__=module and ModuleSpec(module, None))
        return lambda name: {"__name__": name, "__file__": str(site / f"{name.replace('.', '/')}.py")}

    yield run
    started._started.cache_clear()


@pytest.mark.parametrize(
    ("command", "own"),
    [
        (("site-packages/project/train.py", "project.train"), ["project.budget", "helpers"]),
        (("site-packages/project/train.py",), ["project.budget", "helpers"]),
        (("site-packages/helpers.py", "helpers"), ["project.budget", "helpers"]),
        (("src/train.py", "company.team.train"), ["company.common"]),
        (("bin/train", None, CONSOLE_SCRIPT), ["project.budget", "helpers"]),
        (("train.py", None, "import project, library\nmodel = library.load()"), []),
        (("site-packages/torch/run.py", "torch.run"), []),
    ],
)
def test_only_the_started_distribution_is_the_script(start, command, own):
    module = start(*command)
    names = ["project.budget", "helpers", "company.common", "library.core", "torch.nn"]
    assert [name for name in names if is_script(module(name), "__main__")] == own


SWEEP = """
def sweep(ask):
    found = []
    for penalty in (0.0, 0.1):
        found.append(ask())
    return found
"""


def test_the_trainings_of_an_installed_sweep_are_told_apart_and_an_old_checkpoint_still_resumes(start, caplog):
    module = start("site-packages/project/__main__.py", "project.__main__")("project.sweep")
    exec(SWEEP, module)
    saved = []

    def ask():
        site = InferredSite.here(0)
        saved.append(site.address)
        old = Site("", [each for each in site.calls if each[0] != "sweep"]).address
        return site.label, site.is_at(saved[0]), site.is_at(old)

    assert module["sweep"](ask) == [("penalty=0.0", True, True), ("penalty=0.1", False, True)]
    assert "resumes it by its order" in caplog.text
