"""The packages of savepoints have moved. Their released names, pickles and loggers have not."""

import pickle
import pkgutil
import re
import sys
import warnings
from importlib import import_module
from pathlib import Path

import pytest

from coxless.savepoints.inferred_state.variables import decoding
from coxless.savepoints.rank.resumes.job import JobInfo
from coxless.savepoints.trainers import exported

IMPL = Path(__file__).parents[2] / "impl"


def test_each_logger_of_the_last_release_still_has_its_name():
    today = set()
    for path in IMPL.rglob("*.py"):
        module = ".".join(path.relative_to(IMPL).with_suffix("").parts).removesuffix(".__init__")
        today |= {name or module for name in re.findall(r'getLogger\((?:__name__|"([\w.]+)")\)', path.read_text())}
    assert set(Path(__file__).with_name("loggers.txt").read_text().split()) - today == set()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("coxless.tracking.resumes.job:JobInfo", "coxless.savepoints.rank.resumes.job:JobInfo"),
        ("coxless.tracking.loops.state:State", "coxless.savepoints.rank.loops.state:State"),
        ("coxless.reentry.decorator:elastic", "coxless:elastic"),
        ("coxless.adapters.adapter:FlatShard", "coxless.adapters:FlatShard"),
        ("coxless.stores.objects:Url", "coxless.storage.objects:Url"),
        pytest.param(
            "coxless.integrations.lightning.trainer:Trainer",
            "coxless.integrations.lightning:Trainer",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_pickle_that_names_a_moved_module_loads(old, new):
    assert pickle.loads(f"c{old}:.".replace(":", "\n").encode()) is pkgutil.resolve_name(new)


@pytest.mark.parametrize("find", [decoding._class, exported._class_of])
def test_a_checkpoint_that_names_a_class_of_a_moved_module_finds_it(find):
    assert find("coxless.tracking.resumes.job", "JobInfo") is JobInfo


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adapters", "integrations", "integrations.lightning", "integrations.transformers"])
def test_the_adapters_and_the_trainers_are_imported_without_a_warning(name, monkeypatch):
    for each in getattr(import_module(f"coxless.{name}"), "__all__", ()):  # the frameworks' own imports may warn
        pkgutil.resolve_name(f"coxless.{name}:{each}")
    monkeypatch.delitem(sys.modules, f"coxless.{name}")
    with warnings.catch_warnings(action="error"):
        module = import_module(f"coxless.{name}")
        assert all(getattr(module, each) for each in getattr(module, "__all__", ()))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("name", ["coxless.tracking.no_such_module", "coxless.tracking.engine.no_such_module"])
def test_a_moved_package_has_no_module_that_it_never_had(name):
    with pytest.raises(ModuleNotFoundError):
        import_module(name)
