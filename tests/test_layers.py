"""The layout: which folder may import which, no circles, and no folder that a stranger cannot take in at a glance."""

import ast
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = {"coxless": "impl", "coxless_model": "model", "coxless_traces": "traces"}
INTERNAL = "coxless._internal"
"""Every folder of the library may import it, but for the pure ones."""
ENTRIES = 15
"""The most that a folder may hold."""

LAYERS: dict[str, set[str]] = {
    # The library. At its top: what a user touches, and `errors`, which everything may import.
    "coxless": {
        "coxless.cli",
        "coxless.launcher",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.stores",
        "coxless.tracking",
        "coxless.tracking.reentry",
        "coxless.tracking.resumes",
    },
    "coxless._internal": set(),
    "coxless._internal.introspection": {
        "coxless._internal.introspection.variables",
        "coxless._internal.pytorch",
        "coxless._internal.trees",
    },
    "coxless._internal.introspection.variables": {
        "coxless._internal.introspection",
        "coxless._internal.pytorch",
        "coxless._internal.trees",
        "coxless.protocol",
    },
    "coxless._internal.pytorch": {"coxless", "coxless._internal", "coxless._internal.trees"},
    "coxless._internal.trees": {"coxless", "coxless._internal.pytorch"},
    "coxless.cli": {
        "coxless",
        "coxless.launcher",
        "coxless.launcher.placement",
        "coxless.launcher.status",
        "coxless.metrics",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.stores",
    },
    "coxless.cli.doctor": {
        "coxless",
        "coxless.cli",
        "coxless.launcher",
        "coxless.launcher.placement",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.stores",
        "coxless.stores.etcd",
        "coxless.training",
        "coxless.training.group",
        "coxless.training.health",
        "coxless.training.restart",
    },
    "coxless.hosts": {
        "coxless",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.runtime.peers",
        "coxless.stores",
    },
    "coxless.integrations": {"coxless", "coxless.protocol", "coxless.tracking", "coxless.tracking.loading"},
    "coxless.integrations.lightning": {
        "coxless",
        "coxless.integrations",
        "coxless.protocol",
        "coxless.savepoints",
        "coxless.tracking",
        "coxless.tracking.loading",
        "coxless.tracking.resizing",
        "coxless.tracking.state",
    },
    "coxless.integrations.transformers": {
        "coxless",
        "coxless.integrations",
        "coxless.savepoints",
        "coxless.tracking",
        "coxless.tracking.loading",
        "coxless.tracking.loops",
        "coxless.tracking.resizing",
    },
    "coxless.launcher": {
        "coxless",
        "coxless.launcher.placement",
        "coxless.launcher.standby",
        "coxless.launcher.watch",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.savepoints",
        "coxless.savepoints.cluster",
        "coxless.savepoints.launcher",
        "coxless.stores",
    },
    "coxless.launcher.placement": {"coxless.protocol", "coxless.runtime", "coxless.stores"},
    "coxless.launcher.standby": {"coxless.launcher", "coxless.protocol"},
    "coxless.launcher.status": {
        "coxless",
        "coxless.launcher.placement",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.peers",
        "coxless.stores",
    },
    "coxless.launcher.watch": {
        "coxless",
        "coxless.launcher",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.savepoints",
        "coxless.savepoints.cluster",
        "coxless.savepoints.launcher",
        "coxless.stores",
    },
    "coxless.metrics": {"coxless", "coxless.protocol", "coxless.stores"},
    "coxless.protocol": {"coxless"},
    "coxless.runtime": {"coxless", "coxless.metrics", "coxless.protocol", "coxless.runtime.peers", "coxless.stores"},
    "coxless.runtime.crew": {
        "coxless",
        "coxless.metrics",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.peers",
        "coxless.stores",
    },
    "coxless.runtime.peers": {"coxless", "coxless.metrics", "coxless.protocol", "coxless.runtime", "coxless.stores"},
    "coxless.savepoints": {"coxless", "coxless.protocol"},
    "coxless.savepoints.checkpoints": {"coxless", "coxless.savepoints", "coxless.stores"},
    "coxless.savepoints.cluster": {
        "coxless",
        "coxless.metrics",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.savepoints",
        "coxless.savepoints.checkpoints",
        "coxless.savepoints.launcher",
        "coxless.stores",
        "coxless.training.health",
    },
    "coxless.savepoints.launcher": {
        "coxless",
        "coxless.metrics",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.savepoints",
        "coxless.savepoints.checkpoints",
        "coxless.stores",
    },
    "coxless.stores": {"coxless", "coxless.protocol"},
    "coxless.stores.etcd": {"coxless", "coxless.stores"},
    "coxless.tracking": {
        "coxless",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.savepoints",
        "coxless.savepoints.launcher",
        "coxless.tracking.loops",
        "coxless.tracking.resizing",
        "coxless.tracking.resumes",
        "coxless.tracking.state",
        "coxless.training.state",
    },
    "coxless.tracking.loading": {"coxless", "coxless.training.data"},
    "coxless.tracking.loops": {
        "coxless",
        "coxless.tracking.loading",
        "coxless.tracking.state",
        "coxless.training.state",
    },
    "coxless.tracking.reentry": {
        "coxless",
        "coxless.launcher",
        "coxless.launcher.watch",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.savepoints",
        "coxless.savepoints.cluster",
        "coxless.savepoints.launcher",
        "coxless.stores",
        "coxless.tracking",
        "coxless.tracking.loops",
        "coxless.tracking.reentry.guard",
        "coxless.training.health",
    },
    "coxless.tracking.reentry.guard": {
        "coxless",
        "coxless.protocol",
        "coxless.stores",
        "coxless.tracking.reentry",
        "coxless.training.group",
    },
    "coxless.tracking.resizing": {
        "coxless",
        "coxless.savepoints",
        "coxless.savepoints.checkpoints",
        "coxless.tracking.loading",
        "coxless.tracking.loops",
        "coxless.tracking.state",
    },
    "coxless.tracking.resumes": {
        "coxless",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.savepoints",
        "coxless.tracking",
        "coxless.tracking.loops",
        "coxless.tracking.state",
        "coxless.training.restart",
    },
    "coxless.tracking.state": {
        "coxless",
        "coxless.savepoints",
        "coxless.tracking",
        "coxless.tracking.loading",
        "coxless.training.state",
    },
    "coxless.training": {
        "coxless",
        "coxless.runtime",
        "coxless.training.data",
        "coxless.training.driver",
        "coxless.training.group",
        "coxless.training.machine",
        "coxless.training.restart",
        "coxless.training.state",
    },
    "coxless.training.data": set(),
    "coxless.training.divergence": set(),
    "coxless.training.driver": {
        "coxless",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.stores",
        "coxless.training",
        "coxless.training.data",
        "coxless.training.group",
        "coxless.training.health",
        "coxless.training.machine",
        "coxless.training.restart",
        "coxless.training.state",
        "coxless.training.state.delta",
        "coxless.training.update",
    },
    "coxless.training.group": {"coxless", "coxless.protocol", "coxless.stores"},
    "coxless.training.health": {
        "coxless",
        "coxless.protocol",
        "coxless.runtime",
        "coxless.runtime.crew",
        "coxless.runtime.peers",
        "coxless.stores",
    },
    "coxless.training.machine": set(),
    "coxless.training.restart": {"coxless", "coxless.protocol", "coxless.stores", "coxless.training.state"},
    "coxless.training.state": {
        "coxless",
        "coxless.training.divergence",
        "coxless.training.group",
        "coxless.training.state.delta",
    },
    "coxless.training.state.delta": {"coxless", "coxless.protocol", "coxless.training.group", "coxless.training.state"},
    "coxless.training.update": {"coxless", "coxless.training", "coxless.training.group", "coxless.training.state"},
    # The model. The checker knows no protocol.
    "coxless_model": {"coxless_model.checker", "coxless_model.spec", "coxless_model.runs", "coxless_model.testing"},
    "coxless_model.testing": {
        "coxless_model",
        "coxless_model.checker",
        "coxless_model.spec",
        "coxless_model.runs",
        "coxless_model.pictures",
        "coxless_model.explorer",
        "coxless_model.cli",
    },
    "coxless_model.checker": set(),
    "coxless_model.spec": {"coxless_model.checker"},
    "coxless_model.savepoints": {"coxless_model.checker"},
    "coxless_model.savepoints.mirrors": {"coxless_model.checker"},
    "coxless_model.runs": {
        "coxless_model.checker",
        "coxless_model.spec",
        "coxless_model.savepoints",
        "coxless_model.savepoints.mirrors",
    },
    "coxless_model.pictures": {"coxless_model.checker", "coxless_model.spec", "coxless_model.runs"},
    "coxless_model.proof": {"coxless_model.checker", "coxless_model.spec", "coxless_model.runs"},
    "coxless_model.proof.solving": {"coxless_model.spec", "coxless_model.proof"},
    "coxless_model.proof.ties": {"coxless_model.checker", "coxless_model.spec", "coxless_model.proof"},
    "coxless_model.cli": {
        "coxless_model.checker",
        "coxless_model.spec",
        "coxless_model.runs",
        "coxless_model.pictures",
        "coxless_model.explorer",
        "coxless_model.proof",
        "coxless_model.proof.solving",
        "coxless_model.proof.ties",
    },
    "coxless_model.explorer": {
        "coxless_model.checker",
        "coxless_model.spec",
        "coxless_model.runs",
        "coxless_model.pictures",
    },
    # The bridge, the only one that may import the other two packages.
    "coxless_traces": {"coxless_traces.fuzz"},
    "coxless_traces.testkit": {"coxless_traces.testkit.differential"},
    "coxless_traces.testkit.gpu": set(),
    "coxless_traces.testkit.differential": {"coxless_traces.testkit"},
    "coxless_traces.recordings": {"coxless_traces"},
    "coxless_traces.replay": {"coxless_traces", "coxless_traces.testkit"},
    "coxless_traces.fuzz": {"coxless_traces", "coxless_traces.replay"},
    "coxless_traces.replay.drawn": {"coxless_traces", "coxless_traces.replay"},
    "coxless_traces.store_check": {"coxless_traces", "coxless_traces.recordings"},
    "coxless_traces.validate": {
        "coxless_traces",
        "coxless_traces.recordings",
        "coxless_traces.store_check",
        "coxless_traces.training.recorded",
    },
    "coxless_traces.report": {"coxless_traces.recordings", "coxless_traces.validate"},
    "coxless_traces.explorer": {"coxless_traces", "coxless_traces.replay", "coxless_traces.replay.drawn"},
    "coxless_traces.training": set(),
    "coxless_traces.training.savepoints": {"coxless_traces.replay"},
    "coxless_traces.training.recorded": {"coxless_traces.recordings"},
    "coxless_traces.simulation": {
        "coxless_traces",
        "coxless_traces.validate",
        "coxless_traces.simulation.machine",
        "coxless_traces.simulation.network",
        "coxless_traces.simulation.loops",
        "coxless_traces.simulation.loops.savepoints",
    },
    "coxless_traces.simulation.loops.savepoints": {
        "coxless_traces.simulation",
        "coxless_traces.simulation.machine",
        "coxless_traces.simulation.network",
    },
    "coxless_traces.simulation.loops": {"coxless_traces.simulation"},
    "coxless_traces.simulation.machine": set(),
    "coxless_traces.simulation.network": {"coxless_traces.simulation.machine"},
    "coxless_traces.simulation.scale": {"coxless_traces.simulation.network"},
    "coxless_traces.cli": {
        "coxless_traces",
        "coxless_traces.explorer",
        "coxless_traces.replay",
        "coxless_traces.replay.drawn",
        "coxless_traces.fuzz",
        "coxless_traces.recordings",
        "coxless_traces.validate",
        "coxless_traces.report",
        "coxless_traces.simulation",
        "coxless_traces.simulation.loops",
        "coxless_traces.training.savepoints",
    },
}
"""Folder -> other folders of its package that it may import."""


def module_of(path: Path) -> str:
    parts = path.with_suffix("").relative_to(ROOT).parts[1:]
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


MODULES = {module_of(path): path for package, top in PACKAGES.items() for path in (ROOT / top / package).rglob("*.py")}


def folder_of(module: str) -> str:
    return module if MODULES[module].name == "__init__.py" else module.rpartition(".")[0]


@cache
def import_statements(path: Path) -> list[ast.AST]:
    return [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Import | ast.ImportFrom)]


def imports_of(path: Path) -> Iterator[str]:
    """What the file imports, wherever in it; a module by its own name, a name in one by the module's."""
    for node in import_statements(path):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            for name in node.names:
                module = f"{node.module}.{name.name}"
                yield module if module in MODULES else node.module


@pytest.mark.parametrize("folder", sorted({folder_of(module) for module in MODULES}))
def test_a_folder_imports_only_what_lies_below_it(folder: str) -> None:
    allowed = LAYERS[folder] | {folder}
    if folder not in ("coxless.protocol", "coxless.training.machine") and not folder.startswith(INTERNAL):
        allowed |= {each for each in LAYERS if each.startswith(INTERNAL)}
    wrong = [
        f"{module} imports {imported}"
        for module, path in MODULES.items()
        if folder_of(module) == folder
        for imported in imports_of(path)
        if imported in MODULES
        and imported.partition(".")[0] == folder.partition(".")[0]
        and folder_of(imported) not in allowed
    ]
    assert not wrong


def test_model_and_library_never_see_each_other() -> None:
    """Only the bridge sees both, and the model needs no torch."""
    foreign = {"coxless": {"coxless_model", "coxless_traces"}, "coxless_model": {"coxless", "coxless_traces", "torch"}}
    for module, path in MODULES.items():
        seen = {imported.partition(".")[0] for imported in imports_of(path)}
        assert not seen & foreign.get(module.partition(".")[0], set()), module


def test_no_module_imports_itself_by_a_detour() -> None:
    arrows = [(module, imported) for module, path in MODULES.items() for imported in imports_of(path)]
    graph = nx.DiGraph((module, imported) for module, imported in arrows if imported in MODULES and imported != module)
    assert not [circle for circle in nx.strongly_connected_components(graph) if len(circle) > 1]


def test_a_stranger_sees_at_most_fifteen_entries_in_a_folder() -> None:
    tracked = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.splitlines()
    entries: dict[Path, set[str]] = {}
    for name in tracked:
        path = Path(name)
        for part in (path, *path.parents[:-1]):
            if not part.name.startswith("."):
                entries.setdefault(part.parent, set()).add(part.name)
    crowded = {str(folder): len(names) for folder, names in entries.items() if len(names) > ENTRIES}
    assert crowded.pop("impl/coxless", 0) <= 17  # a package for each mechanism, and three files that Python asks for
    # Data, a file for each mutant, each stale read and each measurement, named by what it shows.
    assert crowded.keys() <= {"traces/mutants", "traces/stale", "bench/results"}
