"""A crew of hosts on real stores. tests/traces/simulation has it under all other faults."""

import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from torch.distributed import HashStore

from coxless import CorruptStoreError, CoxlessError, CrewEndedError, Iteration, IterationTimeoutError, hosts
from coxless.hosts.decision import decode
from coxless.launcher.supervisor import Supervisor
from coxless.protocol.operations import ConnectionBroken
from coxless.stores.server import start_server
from coxless_traces.validate.verdict import validate

EXAMPLE = Path(__file__).parents[3] / "examples" / "hosts.py"


def host_of(store: HashStore, host: int, ranks: int, **options: Any) -> list[hosts.CrewOfHosts]:
    given = {"hosts": 2, "run_id": "job", "local_store": HashStore(), "local_world_size": ranks} | options
    return [hosts.join(store, host=host, local_rank=rank, **given) for rank in range(ranks)]


def advance(crews: list[hosts.CrewOfHosts], **vote_of_the_last: Any) -> list[Iteration]:
    with ThreadPoolExecutor(len(crews)) as pool:
        return list(pool.map(lambda crew: crew.advance(**vote_of_the_last if crew is crews[-1] else {}), crews))


def test_all_ranks_are_told_the_same_and_the_vote_of_each_counts() -> None:
    store = HashStore()
    with ExitStack() as stack:
        crews = [stack.enter_context(crew) for host in range(2) for crew in host_of(store, host, 2)]
        first = advance(crews)
        assert [(each.number, each.index, each.me.rank) for each in first] == [(1, rank, rank) for rank in range(4)]
        assert {(each.committed, each.holders) for each in advance(crews)} == {(True, (True,) * 4)}
        assert {(each.committed, each.holders) for each in advance(crews, ok=False)} == {(False, (True,) * 4)}
        assert {each.holders for each in advance(crews, ok=False, holds=False)} == {(True, True, False, False)}
        crews[3].publish("word", "of rank 3")
        assert crews[0].published("word") == "of rank 3"


def test_a_leader_writes_its_decision_again_after_its_store_has_hung_up(monkeypatch):
    with ExitStack() as stack:
        local = stack.enter_context(start_server()).address
        crews = [stack.enter_context(crew) for crew in host_of(HashStore(), 0, 2, hosts=1, local_store=local)]
        advance(crews)
        connection, losses = crews[0]._connection, [ConnectionBroken("the store has hung up")]

        def lose_one(key, value, write=connection.set):
            if losses:
                raise losses.pop()
            write(key, value)

        monkeypatch.setattr(connection, "set", lose_one)
        iterations = advance(crews)
        assert not losses
        assert [(each.number, each.committed, each.holders) for each in iterations] == [(2, True, (True, True))] * 2


@pytest.mark.slow
def test_each_rank_of_a_host_of_another_size_is_told() -> None:
    store = HashStore()
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        (small,) = map(stack.enter_context, host_of(store, 0, 1, timeout=timedelta(seconds=0.5)))
        with pytest.raises(IterationTimeoutError):
            small.advance()
        for called in [pool.submit(stack.enter_context(crew).advance) for crew in host_of(store, 1, 2)]:
            with pytest.raises(CoxlessError, match="host 1 has 2 ranks, and the other hosts of run 'job' have 1"):
                called.result()


def test_ranks_of_two_hosts_on_one_local_store_are_told() -> None:
    """As under one launcher for all machines, where RANK counts through the whole job."""
    store = HashStore()
    same: dict[str, Any] = {"run_id": "job", "local_store": HashStore(), "local_world_size": 2}
    with (
        hosts.join(store, host=0, hosts=1, local_rank=0, **same) as first,
        hosts.join(store, host=1, hosts=2, local_rank=1, **same) as second,
        pytest.raises(CoxlessError, match="given host=1, and shares its local store with host 0"),
    ):
        advance([first, second])


def test_a_host_does_not_wait_for_ever_for_its_rank() -> None:
    (alone,) = host_of(HashStore(), 0, 1, local_world_size=2, join_timeout=timedelta(seconds=0.2))
    with alone, pytest.raises(CrewEndedError, match=r"host 0 lacks its ranks \[1\]"):
        alone.advance()


@pytest.mark.parametrize(
    ("host", "options", "complaint"),
    [
        (2, {}, "host is 2.* must be 0 to 1, and 1 to 2"),
        (0, {"min_hosts": 3}, "min_hosts is 3"),
        (0, {"run_id": "tests"}, "another run_id"),
    ],
)
def test_a_bad_argument_is_named(host: int, options: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        host_of(HashStore(), host, 1, **options)


@pytest.mark.parametrize("text", ["", "7", "[]", '{"number": 2, "winner": [0, 1, "a"]}'])
def test_what_no_leader_wrote_is_no_decision(text: str) -> None:
    with pytest.raises(CorruptStoreError):
        decode(text, None, local_rank=0, size=2)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_two_hosts_train_through_the_kill_of_a_leader_and_of_another_rank(tmp_path: Path) -> None:
    script, go = tmp_path / "hosts.py", tmp_path / "go"
    pause = f"time.sleep(0 if os.path.exists({str(go)!r}) else 0.3)"  # slow until the second rank is back
    script.write_text(
        EXAMPLE.read_text().replace("time.sleep(0.05)", pause).replace("% 50", "% 1").replace("600", "200")
    )
    lines: list[list[str]] = [[], []]
    with start_server() as server, ExitStack() as stack:

        def started(host: int) -> Supervisor:
            command = [sys.executable, str(script), server.address, str(host), "2"]
            environment = {"GLOO_SOCKET_IFNAME": "lo", "COXLESS_TRACE": str(tmp_path / "recorded")}
            on_line = lambda *line: lines[host].append(str(line))  # noqa: E731
            return stack.enter_context(Supervisor(command, ranks=2, on_line=on_line, environment=environment))

        supervisors = [started(0), started(1)]

        def all_ended() -> bool:
            time.sleep(0.02)
            return [each.poll() for each in supervisors] == [True, True]

        def see(host: int, ranks: list[int], times: int = 1) -> None:
            lines[host].clear()
            while sum(f"by ranks {ranks}" in line for line in lines[host]) < times:
                assert not all_ended(), lines

        see(0, [0, 1, 2, 3], times=6)
        for host, rank, others in ((0, 0, [2, 3]), (1, 1, [0, 1])):
            assert supervisors[host].kill(rank)
            see(1 - host, others)
            see(1 - host, [0, 1, 2, 3], times=6)
        go.touch()
        while not all_ended():
            pass
    assert [each.exit_code for each in supervisors] == [0, 0]
    weights = re.findall(r"trained 200 updates; the first weight is ([0-9.]+)", str(lines))
    assert weights == weights[:1] * 4 and float(weights[0]) == pytest.approx(1, abs=0.1)
    assert validate(tmp_path / "recorded" / "hosts").holds
