"""No answer is older than what the client has seen, also from a stale member of etcd or after a restored backup."""

import shutil
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from torch.distributed import DistNetworkError, DistStoreError, Store

from coxless.protocol import keys
from coxless.protocol.values import parse_record
from coxless.stores.etcd import session as etcd_session
from coxless.stores.etcd.address import EtcdAddress
from coxless.stores.etcd.cluster import Cluster
from coxless.stores.etcd.store import EtcdStore
from coxless_traces.testkit.local_etcd import LocalEtcd
from tests.conftest import NewRun, running_etcd
from tests.impl.crews import founded, in_threads, inside, starting, step, stopped
from tests.impl.stores.etcd.clients import as_another_process
from tests.impl.stores.etcd.gateway import Gateway
from tests.impl.stores.waits import late

SOON = timedelta(milliseconds=300)
LONG = timedelta(seconds=20)


@pytest.fixture
def gateways(etcd: LocalEtcd) -> Iterator[list[Gateway]]:
    with Gateway(etcd.ports[0]) as one, Gateway(etcd.ports[0]) as other:
        yield [one, other]


@pytest.fixture
def store(gateways: list[Gateway], new_run: NewRun) -> Iterator[EtcdStore]:
    """Of an etcd of two members, the first of which it asks."""
    members = ",".join(f"127.0.0.1:{each.port}" for each in gateways)
    made = EtcdStore(f"etcd://{members}/{new_run().rpartition('/')[2]}", LONG)
    made._session.cluster.current = 0
    yield made
    made.close()


@pytest.fixture
def other(new_run: NewRun, etcd: LocalEtcd, store: EtcdStore) -> Iterator[EtcdStore]:
    """Another process of the run, which asks the real member."""
    made = as_another_process(replace(store.etcd, endpoints=(f"127.0.0.1:{etcd.ports[0]}",)))
    yield made
    made.close()


def fall_behind(store: EtcdStore, *gateways: Gateway) -> None:
    """They hear of nothing from now on."""
    store.set("last", "heard")
    for each in gateways:
        each.behind = store._session.cluster.revision


def keep(cluster: LocalEtcd, folder: Path) -> None:
    """Make a backup of its data, all of one moment."""
    members = range(len(cluster.ports))
    for number in members:
        stopped(cluster.pid(number))
    for number in members:
        shutil.copytree(cluster._data / f"m{number}", folder / f"m{number}")
    for number in members:
        cluster.resume(number)


def restore(cluster: LocalEtcd, folder: Path) -> None:
    """Put the backup in the place of what it has now."""
    members = range(len(cluster.ports))
    for number in members:
        cluster.kill(number)
    for number in members:
        shutil.rmtree(cluster._data / f"m{number}")
        shutil.copytree(folder / f"m{number}", cluster._data / f"m{number}")
    cluster.start()


each_number = pytest.mark.parametrize("number", [1, 2], ids=["one of two members", "both members"])


READS: dict[str, tuple[Callable[[Store], object], object]] = {
    "get": (lambda store: store.get("k"), b"new"),
    "check": (lambda store: store.check(["later"]), True),
    "check of what is deleted": (lambda store: store.check(["deleted"]), False),
    "probe": (lambda store: store.compare_set("k", "?", "?"), b"new"),
    "probe of what is deleted": (lambda store: store.compare_set("deleted", "?", "?"), b"?"),
    "multi_get": (lambda store: store.multi_get(["k", "later"]), [b"new", b"new"]),
    "num_keys": (lambda store: store.num_keys(), 4),
    "list_keys": (lambda store: sorted(store.list_keys()), ["k", "last", "later", "latest"]),
}


@pytest.mark.slow
@each_number
@pytest.mark.parametrize("read", READS)
def test_no_read_is_answered_with_the_past(store: EtcdStore, gateways: list[Gateway], read: str, number: int) -> None:
    """Also when all members are behind: what goes through etcd's log is of now, and so such a question does."""
    store.set("k", "old")
    store.set("deleted", "old")
    fall_behind(store, *gateways[:number])
    store.set("k", "new")
    store.set("later", "new")
    store.set("latest", "new")
    store.delete_key("deleted")
    store._session.cluster.current = 0
    ask, answer = READS[read]
    assert ask(store) == answer


WAITS: dict[str, Callable[[Store], object]] = {
    "wait": lambda store: store.wait(["deleted"], SOON),
    "get": lambda store: store.get("deleted"),
    "multi_get": lambda store: store.multi_get(["last", "deleted"]),
    "barrier": lambda store: store.barrier("deleted", 2, SOON),
}


@pytest.mark.long_after_first
@each_number
@pytest.mark.parametrize("wait", WAITS)
def test_no_wait_ends_since_a_key_was_there_once(
    store: EtcdStore, gateways: list[Gateway], wait: str, number: int
) -> None:
    store.barrier("deleted", 1, LONG)
    fall_behind(store, *gateways[:number])
    store.delete_key("deleted")
    store.set_timeout(SOON)
    store._session.cluster.current = 0
    with pytest.raises(DistStoreError, match="timeout after 300ms"):
        WAITS[wait](store)


def test_a_watch_that_hears_of_the_past_ends_no_wait(store: EtcdStore, gateways: list[Gateway]) -> None:
    """A member that is behind comes to it later, when the client has long seen that the key is gone."""
    fall_behind(store, *gateways)
    store.set("deleted", "")
    store.delete_key("deleted")
    with pytest.raises(DistStoreError, match="timeout after 300ms"):
        store.wait(["deleted"], SOON)


@pytest.mark.parametrize("meeting", [False, True], ids=["a key", "a barrier"])
def test_what_a_watch_has_told_is_seen(
    store: EtcdStore, other: EtcdStore, gateways: list[Gateway], meeting: bool
) -> None:
    """And nothing older is taken after it."""
    store.barrier("warm", 1, LONG)  # from now on the session listens for barriers
    if meeting:
        with late(lambda: other.barrier("k", 2, LONG)):
            with pytest.raises(DistStoreError):
                store.barrier("k", 3, timedelta(milliseconds=1))
            fall = store._session.cluster.revision
            store.barrier("k", 3, LONG)
    else:
        fall_behind(store)
        fall = store._session.cluster.revision
        with late(lambda: other.set("k", "1")):
            store.wait(["k"], LONG)
    for each in gateways:
        each.behind = fall
    assert store.compare_set("k", "?", "?") == (b"3" if meeting else b"1")


def test_an_answer_that_another_thread_has_outrun_is_good(store: EtcdStore, gateways: list[Gateway]) -> None:
    """It is not older than what was seen when it was asked for."""
    store.set("k", "1")
    answers: list[bytes] = []
    release = gateways[0].held = threading.Event()
    thread = threading.Thread(target=lambda: answers.append(store.get("k")))
    thread.start()
    assert gateways[0].answered.wait(10)
    store.set("k", "2")
    release.set()
    thread.join(20)
    assert answers == [b"1"]


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.get("k"),
        lambda store: store.check(["k"]),
        lambda store: store.compare_set("k", "?", "?"),
        lambda store: store.wait(["k"], SOON),
        lambda store: store.list_keys(),
        lambda store: store.clone(),
    ],
    ids=["get", "check", "probe", "wait", "list_keys", "clone"],
)
def test_where_nobody_knows_better_there_is_one_clear_error_in_time(
    store: EtcdStore, gateways: list[Gateway], call: Callable[[Store], object], wall_clock_bound
) -> None:
    """Members that are behind, and cut off from those that are not."""
    store.set("k", "1")
    fall_behind(store, *gateways)
    seen, past = store._session.cluster.revision + 1, store._session.cluster.revision
    store.set("k", "2")
    for each in gateways:
        each.cut_off = True
    store.set_timeout(SOON)
    began = time.monotonic()
    with pytest.raises(
        DistNetworkError, match=f"answered with the past, revision {past} after {seen}: update etcd to 3.4.42"
    ):
        call(store)
    wall_clock_bound(time.monotonic() - began, 1)
    gateways[1].behind, gateways[1].cut_off = 0, False
    store.set_timeout(LONG)
    assert store.get("k") == b"2"


def test_a_member_that_is_behind_does_not_know_the_past_of_the_others(
    store: EtcdStore, gateways: list[Gateway]
) -> None:
    """delete_key asks for it when its reply was lost."""
    store.set("k", "1")
    fall_behind(store, gateways[1])
    store.set("later", "1")
    store._session.cluster.current = 0
    gateways[0].replies_to_lose = 1
    assert store.delete_key("later")


def test_threads_that_connect_at_once_share_what_they_see(new_run: NewRun, monkeypatch: pytest.MonkeyPatch) -> None:
    """As those of a crew do when etcd is back: whichever store one of them has after that, it has seen the same."""
    both = threading.Barrier(2)

    def begin(address: EtcdAddress) -> Cluster:
        both.wait(10)  # each has found no session to share
        return Cluster(address)

    monkeypatch.setattr(etcd_session, "Cluster", begin)
    address = new_run()
    one, other = in_threads(2, lambda _: EtcdStore(address, LONG))
    assert one._session is other._session
    one.close()
    assert not other.check(["k"])
    other.close()


# -- another etcd than before


@pytest.mark.slow
def test_another_cluster_at_the_address_is_a_lost_store(store: EtcdStore, gateways: list[Gateway]) -> None:
    store.set("k", "1")
    with LocalEtcd(1) as another:
        gateways[0].lead_to(another.ports[0])
        assert store.get("k") == b"1"  # one member that was set up anew by mistake is not asked
        gateways[1].lead_to(another.ports[0])
        for _ in range(2):
            with pytest.raises(
                DistNetworkError, match=r"the keys of etcd://.* are gone: another cluster answers at 127.0.0.1:"
            ):
                store.get("k")
        fresh = store.clone()
        assert not fresh.check(["k"])
        fresh.set("k", "2")
        assert fresh.get("k") == b"2"
        fresh.close()


@pytest.fixture
def alone() -> Iterator[LocalEtcd]:
    yield from running_etcd(1)


OPERATIONS: dict[str, Callable[[Store], object]] = {
    "get": lambda store: store.get("k"),
    "wait": lambda store: store.wait(["k"], SOON),
    "set": lambda store: store.set("k", "3"),
    "barrier": lambda store: store.barrier("b", 1, SOON),
}


@pytest.mark.long
def test_a_backup_that_was_restored_is_a_lost_store(alone: LocalEtcd, tmp_path: Path) -> None:
    """This holds for every process of the run, also for one that cannot notice. A newcomer finds no old keys."""
    store = EtcdStore(alone.address("r"), LONG)
    store.set("k", "1")
    unaware = as_another_process(store.etcd)
    keep(alone, tmp_path)
    for turn, operation in enumerate(OPERATIONS.values()):
        store.set("k", "2")
        restore(alone, tmp_path)
        with pytest.raises(
            DistNetworkError, match=r"are gone: etcd has lost revision \d+, as when a backup is restored"
        ):
            operation(store)
        if turn == 0:
            with pytest.raises(DistNetworkError, match="are gone: "):
                unaware.get("k")
            unaware.close()
        fresh = store.clone()
        assert fresh.list_keys() == []
        store.close()
        store = fresh
    store.close()


@pytest.mark.long
@pytest.mark.slow
def test_a_restored_backup_is_noticed_although_others_have_written_more_since(alone: LocalEtcd, tmp_path: Path) -> None:
    """Than was lost: then the revision tells nothing. But what this process wrote is gone."""
    store = EtcdStore(alone.address("r"), LONG)
    store.set("k", "1")
    keep(alone, tmp_path)
    store.set("k", "2")
    restore(alone, tmp_path)
    others = EtcdStore(alone.address("another-run"), LONG)
    for _ in range(10):
        others.set("k", "")
    with pytest.raises(DistNetworkError, match="are gone: etcd has lost revision"):
        store.set("k", "3")
    assert store.clone().list_keys() == []


@pytest.mark.long
@pytest.mark.processes
def test_a_crew_goes_on_when_its_etcd_is_put_back_to_a_backup(etcd3: LocalEtcd, tmp_path: Path) -> None:
    """Twice to the same one. No iteration is repeated, no rank is left out, and no key of the backup is there."""
    with starting(etcd3.address("crew")) as start:
        ranks = founded(start)
        number = 2
        step(ranks, number)
        store = EtcdStore(etcd3.address("crew"))
        store.set("old", "1")
        keep(etcd3, tmp_path)
        store.close()
        for _ in range(2):
            for _ in range(4):
                number += 1
                step(ranks, number)
            restore(etcd3, tmp_path)
            number += 1
            views = step(ranks, number)
            assert [view["iteration"] for view in views] == [number] * 3
            assert len({view["winner"] for view in views}) == 1
            assert all(view["ranks"] == [0, 1, 2] and view["committed"] for view in views)
            store = EtcdStore(etcd3.address("crew"))
            assert parse_record(inside(store).get(keys.REGISTER).decode()).iteration == number
            assert not store.check(["old"])
            store.close()
