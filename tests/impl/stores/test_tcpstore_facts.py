"""What the code leans on in torch's stores, each fact pinned by one test; the traps with them.

A failure here after an upgrade of torch means: read the code that names the fact before anything else. What every
kind of store has to do is in test_behaviour.py and test_waiting.py.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import psutil
import pytest
from torch.distributed import DistNetworkError, DistStoreError, FileStore, PrefixStore, Store, TCPStore

from coxless.stores.connect import connect
from coxless.stores.server import StoreServer, start_server
from tests.conftest import needs_native_barrier
from tests.impl.crews import stopped
from tests.impl.stores.waits import LONG, PROBE, SOON
from tests.project.tiers.older_torch.marks import needs_server_without_libuv


@pytest.fixture
def tcp(server: StoreServer, request: pytest.FixtureRequest) -> Store:
    """A client whose keys are its own test's."""
    return PrefixStore(request.node.name, connect(server.address))


# -- compare_set


def test_two_writers_of_the_same_value_both_seem_to_win(store: Store) -> None:
    """So a value has to name its writer."""
    assert store.compare_set("k", "", "same") == b"same"
    assert store.compare_set("k", "", "same") == b"same"


def test_one_of_many_concurrent_compare_sets_wins(tcp: Store) -> None:
    tcp.set("register", "0")
    replies: dict[int, bytes] = {}
    start = threading.Barrier(8)

    def compete(me: int) -> None:
        mine = tcp.clone()
        start.wait()
        replies[me] = mine.compare_set("register", "0", f"by {me}")

    threads = [threading.Thread(target=compete, args=(me,)) for me in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(replies.values())) == 1  # the losers are told the winner's value in the reply
    assert sum(reply == f"by {me}".encode() for me, reply in replies.items()) == 1


# -- order, replies, connections


@pytest.mark.processes
def test_set_has_no_reply_and_so_succeeds_on_a_dead_server() -> None:
    with start_server() as server:
        store = connect(server.address)
        store.set("k", "1")
        assert store.check(["k"])
        server.kill()
        store.set("k", "2")  # no error
        with pytest.raises(DistNetworkError):
            store.check(["k"])


@pytest.mark.processes
def test_a_client_never_reconnects_but_its_clone_reaches_the_new_and_empty_server() -> None:
    with start_server() as server:
        store = connect(server.address)
        store.set("k", "1")
        assert store.check(["k"])
        server.kill()
        server.start()
        with pytest.raises(DistNetworkError):
            store.add("n", 1)
        with pytest.raises(DistNetworkError):
            store.add("n", 1)
        assert not store.clone().check(["k"])


@pytest.mark.processes
def test_a_dead_server_ends_a_blocked_wait() -> None:
    with start_server() as server:
        store = connect(server.address)
        ended: list[BaseException] = []

        def wait() -> None:
            try:
                store.wait(["never"], LONG)
            except RuntimeError as error:
                ended.append(error)

        thread = threading.Thread(target=wait)
        thread.start()
        server.kill()
        thread.join(30)
        assert isinstance(ended[0], DistNetworkError)


@pytest.mark.processes
def test_only_shutting_its_socket_down_frees_a_client_of_a_stopped_server() -> None:
    """The client's own timeouts assume a live server; connection.py builds its watchdog on this."""
    with start_server() as server:
        store = connect(server.address)
        match = re.search(r"client=.*?\bfd=(\d+)", repr(store))
        assert match is not None
        ended: list[BaseException] = []

        def add() -> None:
            try:
                store.add("n", 1)
            except RuntimeError as error:
                ended.append(error)

        stopped(server.pid)
        try:
            thread = threading.Thread(target=add)
            thread.start()
            with socket.socket(fileno=os.dup(int(match.group(1)))) as twin:
                twin.shutdown(socket.SHUT_RDWR)
            thread.join(30)
            assert isinstance(ended[0], DistNetworkError)
        finally:
            os.kill(server.pid, signal.SIGCONT)


@pytest.mark.long
@pytest.mark.processes
def test_what_a_killed_client_had_sent_stays(server: StoreServer) -> None:
    """Keys, counts and signatures of the dead stay, and nobody is told."""
    code = (
        "import os, sys; from coxless.stores.connect import connect; s = connect(sys.argv[1])\n"
        "s.set('dead_set', 'x'); s.append('dead_append', 'x,'); s.add('dead_add', 3)\n"
        "s.set('dead_last', 'x'); os.kill(os.getpid(), 9)"
    )
    ended = subprocess.run([sys.executable, "-c", code, server.address], check=False)
    assert ended.returncode == -signal.SIGKILL
    store = connect(server.address)
    store.wait(["dead_last"], LONG)
    assert (store.get("dead_set"), store.get("dead_append"), store.add("dead_add", 0)) == (b"x", b"x,", 3)


# -- time-outs


@pytest.mark.slow
def test_the_timeout_of_a_file_store_is_a_plain_runtime_error(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match=r"(?i)timeout") as caught:
        FileStore(str(tmp_path / "store"), -1).wait(["missing"], SOON)
    assert not isinstance(caught.value, DistStoreError)


# -- the server


def test_the_server_listens_on_its_address_only(server: StoreServer) -> None:
    assert listening_addresses(server.port) == {"127.0.0.1"}


def test_without_a_listening_socket_of_ours_it_listens_everywhere() -> None:
    """The trap that the one above avoids: host_name restricts nothing."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    assert listening_addresses(store.port) & {"0.0.0.0", "::"}


def listening_addresses(port: int) -> set[str]:
    listening = (each.laddr for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN)
    return {each.ip for each in listening if each.port == port}


@pytest.mark.long
@pytest.mark.slow
@needs_server_without_libuv
def test_a_server_without_libuv_wakes_no_waiter_by_compare_set() -> None:
    """Why such a store is refused."""
    master = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, use_libuv=False)
    waiter = TCPStore("127.0.0.1", master.port, is_master=False, wait_for_workers=False, use_libuv=False)
    outcome: list[str] = []

    def wait() -> None:
        try:
            waiter.wait(["k"], timedelta(seconds=2))
            outcome.append("woken")
        except RuntimeError:
            outcome.append("not woken")

    thread = threading.Thread(target=wait)
    thread.start()
    asleep(thread)
    master.compare_set("k", "", "1")
    thread.join()
    assert outcome == ["not woken"]


def asleep(thread: threading.Thread) -> None:
    """Return once the thread sleeps in the kernel, which is to say that it waits for its reply."""
    state = Path(f"/proc/self/task/{thread.native_id}/stat")
    if not state.exists():
        pytest.skip("needs /proc")
    deadline = time.monotonic() + 30
    seen = 0
    while seen < 10:
        assert time.monotonic() < deadline
        seen = seen + 1 if state.read_text().rpartition(")")[2].split()[0] == "S" else 0
        threading.Event().wait(0.005)


def let_through(store: Store, key: str, done: Callable[[Store], object], patience: timedelta) -> bool:
    """Whether somebody who waits alone in a barrier for two is let through by that, before it is complete."""
    waiter = store.clone()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(waiter.barrier, key, 2, patience)
        deadline = time.monotonic() + 30
        while not store.check([key]):  # counted, and so waiting: the server does both at once
            assert time.monotonic() < deadline
        done(store)
        try:
            waiting.result(90)
        except DistStoreError:
            return False
    return True


@pytest.mark.slow
@needs_native_barrier
@pytest.mark.parametrize(
    ("how", "done", "passed"),
    [
        ("compare_set that fails", lambda store, key: store.compare_set(key, PROBE, PROBE), True),
        ("compare_set that succeeds", lambda store, key: store.compare_set(key, "1", "1"), True),
        ("add of nothing", lambda store, key: store.add(key, 0), True),
        ("set", lambda store, key: store.set(key, "1"), True),
        ("append", lambda store, key: store.append(key, " "), True),
        ("check", lambda store, key: store.check([key]), False),
        ("get", lambda store, key: store.get(key), False),
    ],
    ids=lambda value: value.replace(" ", "_") if isinstance(value, str) else None,
)
def test_what_lets_through_whoever_waits_in_a_native_barrier(
    server: StoreServer, how: str, done: Callable[[Store, str], object], passed: bool
) -> None:
    """Even a compare_set that changes nothing does. So `Connection.peek` reads a barrier's count otherwise."""
    key = f"barrier, {how}"
    patience = timedelta(seconds=60 if passed else 1)
    assert let_through(connect(server.address), key, lambda store: done(store, key), patience) == passed


@pytest.mark.slow
@needs_native_barrier
def test_a_barrier_that_is_deleted_lets_nobody_through(server: StoreServer) -> None:
    key = "barrier, deleted"
    assert not let_through(connect(server.address), key, lambda store: store.delete_key(key), timedelta(seconds=1))


# -- the interpreter lock


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    ("call", "runs"),
    [
        (lambda store: store.add("k", 1), True),
        (lambda store: store.wait(["k"], LONG), True),
        (lambda store: store.delete_key("k"), True),
        (lambda store: store.list_keys(), False),
        (lambda store: store.queue_len("k"), False),
    ],
    ids=["add", "wait", "delete_key", "list_keys", "queue_len"],
)
def test_whether_other_threads_run_while_a_reply_is_awaited(call: Callable[[Store], object], runs: bool) -> None:
    """During list_keys and queue_len no thread and no signal handler runs. `reply_within` bounds them."""
    with start_server() as server:
        store = connect(server.address)
        store.set("k", "1")
        store.check(["k"])
        stopped(server.pid)
        resuming = subprocess.Popen(["sh", "-c", f"sleep 1; kill -CONT {server.pid}"])
        with ThreadPoolExecutor(1) as pool:
            called, turns = pool.submit(call, store), 0
            while not called.done():
                time.sleep(0.01)
                turns += 1
            called.result()
        assert resuming.wait() == 0
    assert (turns > 10) == runs
