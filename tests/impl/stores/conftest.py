"""The stores that the conformance tests run on: the library's own kinds, and one that another package has registered.

With COXLESS_TEST_STORE they run only on the store at that address. There {new} stands for a name that is still unused.
"""

import os
import re
import tomllib
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from torch.distributed import FileStore, HashStore, Store

from coxless.stores.connect import connect
from coxless.stores.server import StoreServer, start_server
from coxless.stores.torch_stores import close_store, has_native_barrier, kind_of
from tests.conftest import NO_BARRIER

GIVEN = os.environ.get("COXLESS_TEST_STORE", "")
ALL = (GIVEN,) if GIVEN else ("TCPStore", "EtcdStore", "HashStore", "FileStore", "SqliteStore")
FULL = (GIVEN,) if GIVEN else ("TCPStore", "EtcdStore", "SqliteStore")
"""Those that keep the whole contract."""
BARRING = (GIVEN,) if GIVEN else ("TCPStore", "EtcdStore")
"""Those whose barrier is one operation."""
EXAMPLE = Path(__file__).parents[3] / "examples" / "sqlite_store.py"


@pytest.fixture(scope="session")
def tcp_server() -> Iterator[StoreServer]:
    with start_server() as running:
        yield running


@pytest.fixture(scope="session")
def sqlite_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The example store as pip would install it: a folder with the module, and the entry point of its docstring."""
    folder = tmp_path_factory.mktemp("site-packages")
    module = EXAMPLE.read_text()
    (project,) = re.findall(r"\[project\..*?\n\n", module, re.DOTALL)
    ((group, names),) = tomllib.loads(project)["project"]["entry-points"].items()
    (folder / "sqlite_store.py").write_text(module)
    about = folder / "sqlite_store-1.0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: sqlite-store\nVersion: 1.0\n")
    entries = "".join(f"{name} = {value}\n" for name, value in names.items())
    (about / "entry_points.txt").write_text(f"[{group}]\n{entries}")
    return folder


@pytest.fixture
def sqlite_package(sqlite_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The same, on the path during the test."""
    monkeypatch.syspath_prepend(str(sqlite_folder))
    return sqlite_folder


def make(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    match kind:
        case "TCPStore":
            # Some tests list all keys of the server, and a PrefixStore has another barrier. So each test empties the
            # server.
            server: StoreServer = request.getfixturevalue("tcp_server")
            store = connect(server.address)
            for key in store.list_keys():
                store.delete_key(key)
            return store
        case "EtcdStore":
            return connect(request.getfixturevalue("new_run")())
        case "HashStore":
            return HashStore()
        case "FileStore":
            return FileStore(str(tmp_path / "store"), -1)
        case "SqliteStore":
            request.getfixturevalue("sqlite_package")
            return connect(f"sqlite://{tmp_path}/store")
    return connect(kind.replace("{new}", uuid.uuid4().hex))


@pytest.fixture(params=ALL)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """Every kind of store."""
    made = make(request.param, request, tmp_path)
    yield made
    close_store(made)


@pytest.fixture(params=FULL)
def full(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """The kinds that keep the whole contract."""
    made = make(request.param, request, tmp_path)
    if not kind_of(made).keeps_whole_contract:
        pytest.skip("this kind of store does not promise the whole contract")
    yield made
    close_store(made)


@pytest.fixture(params=BARRING)
def barring(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """The kinds whose barrier is one operation; torch's own has it since 2.13."""
    made = make(request.param, request, tmp_path)
    if not has_native_barrier(made):
        pytest.skip("the barrier of this kind of store is not one operation" if GIVEN else NO_BARRIER)
    yield made
    close_store(made)


@pytest.fixture(params=["TCPStore", "EtcdStore", "FileStore"])
def shared_address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The address of a store that several processes can open, without keys of this test."""
    if request.param == "FileStore":
        return f"file://{tmp_path}/store"
    if request.param == "TCPStore":
        server: StoreServer = request.getfixturevalue("tcp_server")
        return server.address
    address: str = request.getfixturevalue("new_run")()
    return address


@pytest.fixture
def any_store(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], Store]:
    """Makes a store of the kind that is named."""
    return lambda kind: make(kind, request, tmp_path)
