"""What a new version of torch or of Python can break lies in one package for each way to train."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

IMPL = Path(__file__).parents[2] / "impl"
INTERNAL = ("coxless/_internal", "coxless/savepoints/_internal")
PYTORCH = tuple(f"{each}/pytorch/" for each in INTERNAL)
INTROSPECTION = (*(f"{each}/introspection/" for each in INTERNAL), "coxless/savepoints/inferred_state/")

ADAPTERS = ("coxless/integrations/", *(f"coxless/savepoints/{each}/" for each in ("adapters", "trainers", "released")))
"""They use the private names of their own frameworks, but none that `PYTORCH` has."""
OF_FRAMEWORKS_TOO = {"_iterator", "_version"}
OF_OTHER_LIBRARIES = {
    "Python": "_replace _asdict _fields _make _field_defaults _exit _data _find_and_load_unlocked _set_native_id "
    "_target _register_atexit _run_exitfuncs _SimpleCData _lru_cache_wrapper _thread _hashlib _blake2 _sha3 _queue "
    "_getframe _current_frames _Environ _inheriting _forkserver _preload_modules _bootstrap _module_locks "
    "_initializing",
    "accelerate": "_drop_last",
    "datasets": "_state_dict _starting_state_dict _indices",
    "fsspec": "_find _unclosable _get_kwargs_from_urls _strip_protocol",
    "gcsfs": "_is_bucket_hns_enabled _is_zonal_bucket",
    "lightning": "_FabricDataLoader _dataloader _trainer _fabric _current_fx_name _metric_attributes "
    "_param_requires_grad_state _device",
    "pytest": "_pytest",
    "rich": "_task_index",
    "torchdata": "_initial_iter_for_state_dict _steps_since_snapshot _worker_snapshots _snapshot",
    "torchmetrics": "_defaults _update_count _computed _reductions",
    "wandb": "_sanitize",
}
NO_ATTRIBUTES = {"_total", "_incarnation", "_deprecated", "_GLOBAL", "_DEREF", "_StridedShard", "_initialized"}
"""Parts of other names, a word of the savepoint format, and a flag that the standby asks any module for."""
OURS = {"_declare", "_cut", "_asked_first", "_sum", "_driver", "_console", "_spawned_server", "_lane"}
"""Ours, and used across folders."""
OF_FRAMES = re.compile(
    r"f_(back|code|globals|lasti|lineno|locals)|co_\w+|gi_frame|__code__|_getframe|_current_frames|currentframe"
    r"|walk_stack|walk_tb|dis"
)


@pytest.fixture(scope="module")
def sources():
    return {path.relative_to(IMPL).as_posix(): ast.parse(path.read_text()) for path in IMPL.rglob("*.py")}


def is_private(name):
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None


def defined_in(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "self":
            yield node.attr


def is_own(owner):
    return getattr(getattr(owner, "func", owner), "id", "") in ("self", "cls", "super")


def reached_in(tree):
    """Attributes of other objects, strings that may name one, and the parts of what is imported."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and not is_own(node.value):
            yield node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and is_private(node.value):
            yield node.value
        elif isinstance(node, ast.Import | ast.ImportFrom) and not (getattr(node, "module", "") or "").startswith(
            "cox"
        ):
            for name in [getattr(node, "module", "") or "", *(each.name for each in node.names)]:
                yield from name.split(".")


def foreign_private_names(sources):
    """For each file, those that no file of the same folder defines."""
    own = {}
    for path, tree in sources.items():
        own.setdefault(Path(path).parent, set()).update(defined_in(tree))
    return {path: set(filter(is_private, reached_in(tree))) - own[Path(path).parent] for path, tree in sources.items()}


def test_the_private_names_of_torch_lie_in_one_package(sources):
    found = foreign_private_names(sources)
    of_torch = set().union(*(names for path, names in found.items() if path.startswith(PYTORCH)))
    allowed = {name for names in OF_OTHER_LIBRARIES.values() for name in names.split()} | NO_ATTRIBUTES | OURS
    wrong = {
        path: sorted(names & of_torch - OF_FRAMEWORKS_TOO - allowed if path.startswith(ADAPTERS) else names - allowed)
        for path, names in found.items()
        if not path.startswith(PYTORCH)
    }
    assert {path: names for path, names in wrong.items() if names} == {}
    assert len(of_torch) > 60


def test_frames_and_bytecode_are_read_only_by_the_introspection_and_the_inference(sources):
    found = {path: sorted(set(filter(OF_FRAMES.fullmatch, reached_in(tree)))) for path, tree in sources.items()}
    outside = {path: names for path, names in found.items() if names and not path.startswith(INTROSPECTION)}
    assert outside == {f"{PYTORCH[0]}compiled.py": ["__code__"]}  # it only hands the code to torch


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("tensor._version", "_version"),
        ("getattr(module, '_buffers')", "_buffers"),
        ("from torch.utils._pytree import tree_map", "_pytree"),
        ("import torch._dynamo", "_dynamo"),
    ],
)
def test_each_way_to_a_private_name_is_seen(code, name):
    assert foreign_private_names({"a.py": ast.parse(code)}) == {"a.py": {name}}
