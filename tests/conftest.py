"""Fixtures that start real etcd clusters.

Without the program, a test that needs one is skipped with the reason. In CI it fails (tiers).

Hypothesis tries the same examples in every run, unless `--hypothesis-profile long` asks for more.
"""

import gc
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import timedelta
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import numpy
import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from coxless.launcher.torch_environment import quiet_torch  # before torch, which else logs each wait that times out

# isort: split
from torch import default_generator
from torch.distributed import TCPStore

from coxless.metrics.counts import COUNTS
from coxless_model.hypothesis_machine import PROFILES
from coxless_traces.testkit.fork_server import ForkServer
from tests.forked import Forked

if TYPE_CHECKING:
    from coxless.stores.etcd.address import EtcdAddress
    from coxless.stores.etcd.session import Session
    from coxless.stores.server import StoreServer
    from coxless_traces.testkit.local_etcd import LocalEtcd

pytest_plugins = ["pytester", "coxless_traces.testkit.plugin", "tests.project.tiers", "tests.s3"]

RUN = "tests"
"""The run of every crew in the tests, unless a test names another.

So a test can write keys into a store before the crew starts, and the crew takes them for its own.
"""
os.environ["COXLESS_RUN_ID"] = RUN
os.environ["XDG_CONFIG_HOME"] = str(Path(__file__).parents[1] / ".pytest_cache" / "config")  # for the user's key
quiet_torch()  # as `coxless run` does
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")  # or a lost DNS query holds up torch's own stores for 5 s
# Python starts loader workers from a fork server, and each would import torch anew.
multiprocessing.set_forkserver_preload(["__main__", "torch"])

# Under nohup, or in a background shell, these signals are ignored. The processes of the tests would inherit that.
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)

# gRPC would start its threads anew in each fork of this process, with the channels of earlier tests, and they crash
# such a child now and then. It reads the variable once. Processes that the tests start keep gRPC's default.
with pytest.MonkeyPatch.context() as patch, suppress(ImportError):
    patch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    import grpc

    grpc.insecure_channel("127.0.0.1:1").close()  # it connects nowhere

for name, profile in PROFILES.items():
    settings.register_profile(name, profile)
settings.load_profile("ci")
# Hypothesis draws constants from the modules imported so far, and has no setting against it. Its examples would change
# with any source file, and with the tests that the same worker has run before.
providers._get_local_constants = providers.Constants

NewRun = Callable[..., str]
NO_ETCD = "etcd is not installed: apt-get install etcd-server, or name the program in COXLESS_ETCD"
_runs = count()


def pytest_plugin_registered(plugin) -> None:
    """Xdist runs its worker without a `__file__`. It would pass for the script, and a resume would undo a steal."""
    if type(plugin).__name__ == "WorkerInteractor":
        plugin.steal.__globals__["__file__"] = plugin.steal.__code__.co_filename


def pytest_collection() -> None:
    """What is imported stays to the end, so nobody needs to look for garbage in it: neither now nor later."""
    gc.disable()


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(10_000)  # the model makes millions of tuples, and no circles
    gc.enable()


def pytest_unconfigure() -> None:
    if "triton" in sys.modules:  # it would print the frozen objects as leaks, below the summary
        gc.unfreeze()


@pytest.fixture(autouse=True, scope="module")
def frozen_heap():
    """Keeps the millions of objects of imports and earlier tests out of each collection and each search of the heap."""
    gc.collect()
    gc.freeze()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "unfreeze", lambda: None)  # `coxless run` and the simulation would unfreeze these too
        yield


@pytest.fixture(autouse=True, scope="module")
def not_a_launcher():
    """An earlier test may have run a launcher in this process, whose crews then measure no pace."""
    COUNTS.of_savepoints = False


@pytest.fixture(autouse=True)
def own_interfaces() -> Iterator[None]:
    """A crew on loopback sets variables, which the machines of a later test must not inherit."""
    yield
    chosen = getattr(sys.modules.get("coxless.runtime.crew.joining"), "_chosen", {})
    while chosen:
        os.environ.pop(chosen.popitem()[0], None)


def pytest_runtest_setup() -> None:
    """Seed the global generators, so that no test depends on those before it."""
    random.seed(0)
    numpy.random.seed(0)
    default_generator.manual_seed(0)


def running_etcd(members: int, *arguments: str) -> Iterator[LocalEtcd]:
    """For a fixture. The stores of the cluster are closed before it ends."""
    from coxless_traces.testkit.local_etcd import LocalEtcd, find_etcd

    if find_etcd() is None:
        pytest.skip(NO_ETCD)
    with LocalEtcd(members, arguments=arguments) as cluster:
        yield cluster
        endpoints = {f"127.0.0.1:{port}" for port in cluster.ports}
        _close_etcd_stores(lambda address: not endpoints.isdisjoint(address.endpoints))


def needs_etcd() -> pytest.MarkDecorator:
    """The mark for a test that starts an etcd without a fixture of this file."""
    from coxless_traces.testkit.local_etcd import find_etcd

    return pytest.mark.skipif(find_etcd() is None, reason=NO_ETCD)


NO_BARRIER = "this torch's TCPStore has no barrier"
needs_native_barrier = pytest.mark.skipif(not hasattr(TCPStore, "barrier"), reason=NO_BARRIER)
"""The mark for tests of the barrier command itself.

The library also works without it (tests/traces/validate/test_without_native_barrier.py).
"""


@pytest.fixture(scope="session", autouse=True)
def quick_store_servers() -> Iterator[None]:
    """The store servers and proxies that the tests start need no time for the import of torch.

    tests/impl/stores/test_server.py starts them as users do.
    """
    from coxless.stores import server
    from coxless_traces.testkit import proxy

    with pytest.MonkeyPatch.context() as patch:
        for module in (server, proxy):
            patch.setattr(module, "subprocess", SimpleNamespace(**{**vars(subprocess), "Popen": Forked}))
        yield


@pytest.fixture(scope="session")
def coxless_processes() -> Iterator[ForkServer]:
    """That of the test kit, with pytest: each rank that loads a function of a test file would import it."""
    with closing(ForkServer(["pytest"])) as processes:
        yield processes


@pytest.fixture
def quick_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python processes that a test starts, and those that they start, need no time for the import of torch."""
    monkeypatch.setattr(subprocess, "Popen", Forked)


@pytest.fixture
def impatient_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    """`connect` gives up on a store that is not there after 0.3 s, unless it is given a timeout."""
    from coxless.stores.connect import connect

    monkeypatch.setitem(connect.__kwdefaults__, "timeout", timedelta(seconds=0.3))


@pytest.fixture(scope="module")
def server() -> Iterator[StoreServer]:
    from coxless.stores.server import start_server

    with start_server() as running:
        yield running


@pytest.fixture(scope="session")
def etcd() -> Iterator[LocalEtcd]:
    """A cluster of one member, shared by all tests. A test must not stop it."""
    yield from running_etcd(1)


@pytest.fixture
def etcd3() -> Iterator[LocalEtcd]:
    """A cluster of three members, for one test."""
    yield from running_etcd(3)


@pytest.fixture
def new_run(etcd: LocalEtcd) -> Iterator[NewRun]:
    """Returns the address of a new run on the shared member, at each call. Its stores are closed after the test."""
    runs = []

    def address(options: str = "") -> str:
        runs.append(f"run-{next(_runs)}")
        return etcd.address(runs[-1], options)

    yield address
    _close_etcd_stores(lambda address: address.run in runs)


def _close_etcd_stores(is_meant: Callable[[EtcdAddress], bool]) -> None:
    for store in list(getattr(sys.modules.get("coxless.stores.etcd.store"), "_alive", {}).values()):
        if is_meant(store.etcd):
            store.close()


def _renewing_sessions() -> set[Session]:
    targets = [getattr(each, "_target", None) for each in threading.enumerate() if each.name == "coxless-etcd-lease"]
    return {each.__self__ for each in targets if each and not each.__self__.lost}


@pytest.fixture(autouse=True)
def no_etcd_lease_is_left() -> Iterator[None]:
    """Fail a test that leaves a store of etcd open: its threads would run beside all later tests of this process."""
    before = _renewing_sessions()
    yield
    left = _renewing_sessions() - before
    for session in left:
        session.close()
    assert not left, f"close the stores of {[str(each.cluster.address) for each in left]}, with their clones"


@pytest.fixture
def inexact(monkeypatch):
    """Jobs with savepoints have `--allow-inexact`, so a test sees what follows a difference."""
    monkeypatch.setenv("COXLESS_EXACT", "0")
