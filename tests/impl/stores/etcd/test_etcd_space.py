"""etcd's quota: a warning comes in time, a full etcd is named as the cause, and the crew goes on when there is room."""

import logging
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from typing import Any

import grpc
import pytest
from aetcd import rpc
from torch.distributed import DistNetworkError

import coxless
from coxless.errors import StoreUnreachableError
from coxless.stores.connect import lack_of_space_at
from coxless.stores.etcd import space_watch
from coxless.stores.etcd.space import FULL, LONGEST_PAUSE, SHORTEST_PAUSE, Space, next_pause, warning
from coxless.stores.etcd.store import EtcdStore
from coxless_traces.testkit.local_etcd import LocalEtcd
from tests.conftest import needs_etcd, running_etcd
from tests.impl.stores.etcd.test_etcd_setup import ask
from tests.project.tiers.polling import until

MIB = 1 << 20
QUOTA = 8 * MIB
PATIENT = timedelta(seconds=30)


@pytest.fixture
def small() -> Iterator[LocalEtcd]:
    yield from running_etcd(1, "--quota-backend-bytes", str(QUOTA))


def litter(cluster: LocalEtcd, size: int) -> None:
    ask(cluster, "/etcdserverpb.KV/Put", rpc.PutRequest(key=b"litter", value=b"x" * size), rpc.PutResponse)


def fill(cluster: LocalEtcd) -> None:
    with suppress(grpc.RpcError):
        while True:
            litter(cluster, MIB // 4)


def make_room(cluster: LocalEtcd) -> None:
    """What the message tells an operator to do."""
    revision = ask(cluster, "/etcdserverpb.KV/Range", rpc.RangeRequest(key=b"x"), rpc.RangeResponse).header.revision
    compaction = rpc.CompactionRequest(revision=revision, physical=True)
    ask(cluster, "/etcdserverpb.KV/Compact", compaction, rpc.CompactionResponse)
    ask(cluster, "/etcdserverpb.Maintenance/Defragment", rpc.DefragmentRequest(), rpc.DefragmentResponse)
    for alarm in ask(cluster, "/etcdserverpb.Maintenance/Alarm", rpc.AlarmRequest(), rpc.AlarmResponse).alarms:
        disarm = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
        ask(cluster, "/etcdserverpb.Maintenance/Alarm", disarm, rpc.AlarmResponse)


def events(caplog: pytest.LogCaptureFixture, name: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == name]


@pytest.mark.parametrize(
    ("space", "says"),
    [
        (Space(70 * MIB, 70 * MIB, 100 * MIB, alarm=False), None),
        (
            Space(85 * MIB, 85 * MIB, 100 * MIB, alarm=False),
            "has 85.0 MiB, and refuses every write at its quota of 100",
        ),
        (Space(85 * MIB, 5 * MIB, 100 * MIB, alarm=False), None),  # compacted: the free pages are used again
        (Space(97 * MIB, 5 * MIB, 100 * MIB, alarm=False), "etcdctl defrag"),
        (Space(1800 * MIB, 1800 * MIB, None, alarm=False), "default quota of 2.00 GiB, unless"),
        (Space(3000 * MIB, 3000 * MIB, None, alarm=False), None),  # so its quota is not the default
        (Space(MIB, MIB, 100 * MIB, alarm=True), "etcdctl alarm disarm"),
    ],
)
def test_when_a_warning_is_due(space: Space, says: str | None) -> None:
    told = warning(space)
    assert told is None if says is None else says in (told or "")


def test_the_quota_in_the_status_of_etcd_3_6_is_read() -> None:
    sent = rpc.StatusResponse(dbSize=90).SerializeToString() + bytes([12 << 3, 100])
    assert Space.of(rpc.StatusResponse.FromString(sent)) == Space(90, 90, 100, alarm=False)


def test_a_database_that_grows_quickly_is_looked_at_more_often() -> None:
    assert next_pause(4.0, 0.1, 0.1) == 8.0
    assert next_pause(LONGEST_PAUSE, 0.1, 0.1001) == LONGEST_PAUSE
    assert next_pause(10.0, 0.2, 0.6) == pytest.approx(2.5)
    assert next_pause(10.0, 0.2, 0.99) == SHORTEST_PAUSE


@pytest.mark.long
@needs_etcd()
def test_one_process_of_a_run_warns_before_the_quota_is_reached(
    small: LocalEtcd, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[int] = []

    def soon(*_: float) -> float:
        looks.append(threading.get_ident())
        return 0.05

    monkeypatch.setattr(space_watch, "next_pause", soon)
    # With addresses that differ, they share no session: as two processes.
    with closing(EtcdStore(small.address("r"))) as one, closing(EtcdStore(small.address("r", "lease=61"))):
        assert lack_of_space_at(small.address("r"), timeout=PATIENT) is None
        while (space := one.space(PATIENT)) is None or space.share < 0.82:
            litter(small, MIB // 16)
            # etcd's size follows its writes at its next commit, within 0.1 s. Near the end none may be unseen.
            time.sleep(0.02 if space is not None and space.share < 0.4 else 0.3)
        looks.clear()
        until(lambda: sum(looks.count(thread) > 2 for thread in set(looks)) >= 2)
        (told,) = events(caplog, "store_nearly_full")
        assert "at its quota of 8.0 MiB" in told and "--auto-compaction-mode" in told
        assert "at its quota of 8.0 MiB" in (lack_of_space_at(small.address("r"), timeout=PATIENT) or "")
        one.set("there is", "still room")


@pytest.mark.long
@needs_etcd()
def test_a_full_etcd_blames_no_rank_and_the_crew_goes_on_when_there_is_room(
    small: LocalEtcd, caplog: pytest.LogCaptureFixture
) -> None:
    """Rank 0 waits at the barrier, and reads heartbeats that nobody can renew."""
    caplog.set_level(logging.INFO)
    times: Any = {"heartbeat_interval": timedelta(seconds=0.5), "heartbeat_timeout": timedelta(seconds=4)}
    founded, may_go = threading.Barrier(3), threading.Event()
    caplog.set_level("INFO", "coxless")  # only rank 0 warns of the outage

    def rank(number: int) -> Any:
        address = small.address("r", f"lease={60 + number}")
        with coxless.join(address, rank=number, world_size=2, min_ranks=1, **times) as crew:
            crew.advance()
            founded.wait(60)
            assert number == 0 or may_go.wait(120)
            return crew.advance()

    with ThreadPoolExecutor(2) as pool:
        ranks = [pool.submit(rank, number) for number in range(2)]
        try:
            founded.wait(60)
            fill(small)
            until(lambda: len(events(caplog, "store_away")) >= 2)
            assert lack_of_space_at(small.address("r"), timeout=PATIENT) == FULL
            time.sleep(5)  # the outage lasts longer than the heartbeat timeout
            make_room(small)
            until(lambda: len(events(caplog, "store_back")) >= 2)
        finally:
            may_go.set()
        iterations = [each.result(120) for each in ranks]
    assert [(each.number, len(each.participants), each.committed) for each in iterations] == [(2, 2, True)] * 2
    assert [FULL in told for told in events(caplog, "store_away")] == [True, True]
    assert not events(caplog, "suspected")


@pytest.mark.long
@needs_etcd()
def test_where_nobody_makes_room_the_errors_say_that_etcd_is_full(small: LocalEtcd) -> None:
    with coxless.join(small.address("r"), rank=0, world_size=1, timeout=timedelta(seconds=5)) as crew:
        crew.advance()
        fill(small)
        with pytest.raises(StoreUnreachableError, match=r"etcd is full .* alarm disarm"):
            crew.advance()
    with pytest.raises(StoreUnreachableError, match="etcd is full"):  # a rank that is restarted
        coxless.join(small.address("r"), rank=0, world_size=1, timeout=timedelta(seconds=5)).advance()
    with pytest.raises(DistNetworkError, match="etcd is full"):
        EtcdStore(small.address("another"), timedelta(seconds=1))


def test_a_learner_is_passed_over(etcd: LocalEtcd) -> None:
    """From 3.6 on it refuses with a status that is final otherwise."""

    class Learner(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
        def service(self, details: Any) -> Any:
            code, words = grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"
            return grpc.unary_unary_rpc_method_handler(lambda _, context: context.abort(code, words))

    server = grpc.server(ThreadPoolExecutor(2), handlers=(Learner(),))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with closing(EtcdStore(f"etcd://127.0.0.1:{port},127.0.0.1:{etcd.ports[0]}/learner", PATIENT)) as store:
            store._session.cluster.current = 0
            assert store.add("n", 1) == 1
    finally:
        server.stop(None)
