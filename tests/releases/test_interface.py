"""Programs written against a release keep working. What has moved since gives a DeprecationWarning."""

import dataclasses
import importlib
import json
import pkgutil
import subprocess
import sys
import warnings
from datetime import timedelta
from pathlib import Path

import coxless_deprecated as deprecated
import pytest
import torch
from click.testing import CliRunner
from packaging.version import Version
from torch.distributed import HashStore

from coxless.cli import main
from coxless.launcher.supervisor import Exited, Supervisor, backoff
from coxless.protocol import Phase, RankState
from coxless.training import DataParallel
from tests.impl.training.ranks import Crew, Harbour, together, with_groups
from tests.project.docs.test_code_blocks import blocks
from tests.releases import RELEASES, interface, version_of

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"
RELEASES_DISAGREE = {
    "1f5d0ec": [
        # The same argument has this position under its later name. By position and by either name, calls work.
        "coxless.protocol.RankState: looked_at has moved",
        # The later default stays: see 0.2.0 in CHANGELOG.md.
        "coxless.training.DataParallel: bucket_bytes has another default",
        "coxless.training.average_gradients: bucket_bytes has another default",
    ]
}
BACKEND_FOLLOWS_THE_DEVICE = "coxless.training.DataParallel: backend has another default"
"""Releases before 0.9.0 gave Gloo to a model on a GPU: see CHANGELOG.md."""


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_every_name_argument_command_and_extra_of_a_release_is_still_there(release):
    released = json.loads((release / "interface.json").read_text())
    assert len(released) > 300
    today = interface.describe([entry for entry in released if entry.replace(".", "").isidentifier()], PYPROJECT)
    meant = [BACKEND_FOLLOWS_THE_DEVICE] * (Version(version_of(release)) < Version("0.9.0"))
    assert sorted(interface.breaks(released, today)) == sorted(meant + RELEASES_DISAGREE.get(release.name, []))


@pytest.mark.parametrize(
    ("today", "told"),
    [
        ({"f": ["a=required", "b=1", "c=2", "d=0"]}, []),
        ({}, ["f: is gone"]),
        ({"f": ["a=required", "b=1"]}, ["f: c is gone"]),
        ({"f": ["a=required", "*b=1", "*c=2"]}, ["f: b has moved"]),
        ({"f": ["a=0", "b=5", "*c=2"]}, ["f: b has another default"]),
        ({"f": ["a=required", "b=1", "*c=2", "*d=required"]}, ["f: d is required"]),
    ],
)
def test_each_kind_of_break_is_found(today, told):
    assert list(interface.breaks({"f": ["a=required", "b=1", "*c=2"]}, today)) == told


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("coxless.address:parse", "coxless.stores.address:parse"),
        ("coxless.address:EtcdAddress", "coxless.stores.etcd.address:EtcdAddress"),
        ("coxless.events:Kind", "coxless.launcher.events:Kind"),
        ("coxless.store:store_from_env", "coxless.stores.connect:store_from_env"),
        ("coxless.stores.local_etcd:LocalEtcd", "coxless_traces.testkit.local_etcd:LocalEtcd"),
        ("coxless.supervisor:Supervisor", "coxless.launcher.supervisor:Supervisor"),
        ("coxless.training.groups:CollectiveFailed", "coxless.errors:CollectiveError"),
        ("coxless.training.trainer:CrewFinished", "coxless.errors:TrainingFinishedError"),
        ("coxless.training:sharding.generator", "coxless.training:generator"),
        ("coxless:store.refuse_unfit", "coxless.stores.connect:refuse_unfit"),
        ("coxless_traces.validation:validate", "coxless_traces.validate.verdict:validate"),
    ],
)
def test_an_old_name_is_the_new_object_and_warns(old, new):
    with pytest.warns(DeprecationWarning, match="is deprecated: "):
        assert pkgutil.resolve_name(old) is pkgutil.resolve_name(new)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(("old", "home"), [("crew:Crew", "coxless"), ("training.sharding:shard", "coxless.training")])
def test_the_warning_names_a_public_successor(old, home):
    with pytest.warns(DeprecationWarning, match=f"import it from {home}$"):
        pkgutil.resolve_name(f"coxless.{old}")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("old", "advice"),
    [
        ("coxless.supervisor", "use coxless.launcher.supervisor"),
        ("coxless.crew", "import its names from coxless"),
        ("coxless.training.sharding", "import its names from coxless.training"),
        ("coxless.distributed", "use torch.distributed with coxless.track, as docs/upgrade.md shows"),
    ],
)
def test_the_import_of_an_old_module_names_its_successor(old, advice, monkeypatch):
    """With `-W error` this is the only warning that the user sees."""
    importlib.import_module(old)
    monkeypatch.delitem(sys.modules, old)
    with pytest.warns(DeprecationWarning, match=f"^{old} is deprecated: {advice}$"):
        importlib.import_module(old)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_tables_name_modules_that_exist_and_invent_no_name():
    for old, homes in deprecated.MOVED_MODULES.items():
        assert all(map(importlib.import_module, homes))
        assert not hasattr(importlib.import_module(old), "no_such_name")
    assert all(map(pkgutil.resolve_name, deprecated.MOVED_NAMES))
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("coxless.no_such_module")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_star_import_binds_what_it_bound_in_the_release_and_no_other_name():
    names = {}
    exec("from coxless.supervisor import *", names)
    released = "INTERRUPTED Event Exited Kind RestartPolicy Supervisor backoff mark_dead never"
    assert {name for name in names if not name.startswith("__")} == set(released.split())


OLD_PROGRAM = """
import sys
from datetime import timedelta
from coxless_traces.validation import validate
from coxless.supervisor import *

def restart(exited):
    return timedelta(0) if exited.restarts < 2 else never(exited)

rank = "import os; print(os.environ['TORCHELASTIC_MAX_RESTARTS']); raise SystemExit(3)"
print(Supervisor([sys.executable, "-S", "-c", rank], ranks=1, restart=restart, max_restarts=7).run())
"""


@pytest.mark.long
@pytest.mark.processes
def test_an_old_program_runs_and_the_warnings_point_at_its_own_lines(tmp_path):
    (tmp_path / "old.py").write_text(OLD_PROGRAM)
    done = subprocess.run([sys.executable, "old.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.stdout == "[rank 0] 7\n" * 3 + "1\n", done.stderr
    assert "old.py:4: DeprecationWarning: coxless_traces.validation.validate is deprecated" in done.stderr
    assert "old.py:5: DeprecationWarning: coxless.supervisor is deprecated" in done.stderr
    assert "old.py:11: DeprecationWarning: Supervisor(max_restarts=) is deprecated" in done.stderr


def test_max_restarts_alone_is_a_backoff_and_a_policy_can_be_called():
    with pytest.warns(DeprecationWarning, match="max_restarts"):
        policy = Supervisor(["true"], ranks=1, max_restarts=1)._restart
    delays = [policy(Exited(0, restarts, 1, None, timedelta(0))) for restarts in (0, 1)]
    assert delays == [timedelta(seconds=0.5), None]
    with pytest.warns(DeprecationWarning, match="max_restarts"), pytest.raises(ValueError, match="max_restarts is -1"):
        Supervisor(["true"], ranks=1, max_restarts=-1)
    with warnings.catch_warnings(action="error"):
        Supervisor(["true"], ranks=1, restart=backoff(1))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_state_of_a_rank_has_its_field_under_both_names_and_at_its_position():
    state = RankState(0, 1, 1, "", "", looked_at=("a", ()))
    assert state.arrived == state.looked_at == ("a", ())
    state.looked_at = ("b", ())
    assert state.arrived == ("b", ())
    before = [getattr(state, field.name) for field in dataclasses.fields(state)[:13]]
    by_position = RankState(*before, ("c", ()))
    assert by_position.arrived == by_position.looked_at == ("c", ())
    assert Phase().JOIN is Phase(Phase.JOIN.value) is Phase.JOIN


@pytest.mark.usefixtures("loopback")
def test_average_buffers_gives_the_mean_of_floats_and_the_first_of_the_rest():
    with pytest.warns(DeprecationWarning, match="average_buffers"):
        from coxless.training import average_buffers

    def averaged(group):
        own = group.index
        buffers = [torch.full((2, 2), 2.0 * own), torch.tensor(5 + own, dtype=torch.int16), torch.tensor([own == 0])]
        average_buffers(group, buffers)
        return buffers

    expected = [torch.ones(2, 2), torch.tensor(5, dtype=torch.int16), torch.tensor([True])]
    torch.testing.assert_close(with_groups(HashStore(), 2, averaged), [expected] * 2)


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
def test_the_loop_of_the_upgrade_page_averages_the_statistics_of_batch_norm():
    (recipe,) = (block.code for block in blocks() if block.reason == "tests/releases/test_interface.py")
    batches, harbour = torch.arange(48.0).sin().view(3, 2, 4, 2), Harbour(HashStore(), 2)  # position, rank, samples

    def train(rank):
        model = torch.nn.BatchNorm1d(2)
        trainer = DataParallel(Crew(harbour, rank), model, torch.optim.SGD(model.parameters()), compare_every=1)

        def compute_gradients(step):
            model(batches[step.position, rank]).sum().backward()

        exec(recipe, {"trainer": trainer, "model": model, "total": 3, "compute_gradients": compute_gradients})
        return model.running_mean, model.running_var

    mean, variance = torch.zeros(2), torch.ones(2)
    for batch in batches:
        mean, variance = 0.9 * mean + 0.1 * batch.mean(1).mean(0), 0.9 * variance + 0.1 * batch.var(1).mean(0)
    torch.testing.assert_close(together([lambda: train(0), lambda: train(1)]), [(mean, variance)] * 2)


def test_a_backoff_with_an_endless_window_counts_every_restart():
    exited = Exited(0, 1, 1, None, timedelta(0), since=(timedelta(days=30),))
    assert (backoff(1)(exited), backoff(1, window=timedelta.max)(exited)) == (timedelta(seconds=0.5), None)


@pytest.mark.parametrize("flag", ["--por", "--no-por"])
def test_check_takes_its_old_flag_and_searches_the_same_states(flag):
    words = ["check", "two-phase-commit", "--ranks", "3", "--no-symmetry", "--json", flag]
    with pytest.warns(DeprecationWarning, match="--por is deprecated"):
        done = CliRunner().invoke(main, words)
    assert json.loads(done.stdout)["states"] == 288
