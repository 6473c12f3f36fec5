"""`coxless doctor` as somebody calls it on one machine, with real ranks."""

import os
import threading
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import coxless
from coxless.cli import main
from coxless.cli.crew_status.look import look_at
from coxless.cli.crew_status.source import Source
from coxless.cli.doctor import board, examination, folder
from coxless.cli.doctor.examination import Examination, Job
from coxless.cli.doctor.findings import Finding
from coxless.stores.etcd.space import FULL
from coxless_traces.testkit.gpu.device import NAME
from coxless_traces.testkit.local_etcd import LocalEtcd
from tests.conftest import needs_etcd
from tests.impl.crews import crew_of, in_threads

pytestmark = pytest.mark.usefixtures("loopback", "quick_processes")

ROOT = Path(__file__).parents[4]
BACKENDS = "tests.impl.cli.doctor.backends"
CHECKS = ["store", "hosts", "interfaces", "links", "checkpoint", "backend", "recovery"]


def lines_of(output: str) -> dict[str, str]:
    """By check: its level and its text."""
    rows = [line.split(maxsplit=2) for line in output.splitlines()]
    return {row[1]: f"{row[0]} {row[2]}" for row in rows if len(row) == 3 and row[1] in CHECKS}


def doctor(*words: object) -> tuple[int, dict[str, str]]:
    said = CliRunner().invoke(main, ["doctor", *map(str, words)], catch_exceptions=False)
    lines = lines_of(said.stdout)
    assert list(lines) == CHECKS, said.output
    return said.exit_code, lines


def levels(lines: dict[str, str]) -> str:
    return " ".join(line.split()[0] for line in lines.values())


@pytest.fixture(autouse=True)
def in_the_repository(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that the ranks find the backends of these tests."""
    monkeypatch.chdir(ROOT)


@pytest.mark.processes
def test_without_flags_it_kills_one_of_two_ranks_and_finds_nothing() -> None:
    code, lines = doctor()
    assert (code, levels(lines)) == (0, "ok ok ok ok skip ok ok"), lines
    assert lines["recovery"].startswith("ok rank 1 was killed and came back")


@pytest.mark.processes
def test_a_job_in_the_same_store_and_folder_notices_nothing(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = {"position-000000100.pt": b"weights", ".runs": b"job"}
    for name, content in saved.items():
        (tmp_path / name).write_bytes(content)
    store = coxless.connect(address)
    with crew_of(address, 0, 1) as crew:
        first = crew.advance()
        monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path))
        monkeypatch.setenv("COXLESS_MIN_RANKS", "3")
        code, lines = doctor("--ranks", 3, "--store", address, "--run-id", crew.run_id)
        after = crew.advance()
    assert (code, levels(lines)) == (0, "ok ok ok ok ok ok ok"), lines
    assert (after.number, after.epoch, after.committed) == (2, first.epoch, True)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == saved
    assert [key for key in store.list_keys() if "doctor" in key or "process_group" in key] == []


@pytest.mark.long
@pytest.mark.processes
def test_the_double_of_nccl_survives_the_kill() -> None:
    code, lines = doctor("-n", 3, "--backend", "tests.impl.cli.doctor.on_the_gpu_double:FakeNccl", "--device", NAME)
    assert (code, levels(lines)) == (0, "ok ok ok ok skip ok ok"), lines


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    ("words", "check", "told"),
    [
        (["--backend", f"{BACKENDS}:Miscounting"], "backend", "the sum of 1048576 numbers is wrong"),
        (["--backend", f"{BACKENDS}:Brittle"], "recovery", "rank 0: its process ended with code 134, after printing"),
        (["--backend", f"{BACKENDS}:hanging", "--collective-timeout", "1"], "backend", "within"),
        (["--device", "no-such-device"], "backend", "no-such-device"),
    ],
    ids=["wrong sums", "a death ends all", "a hang", "no device"],
)
def test_a_backend_with_a_defect_is_found(words: list[str], check: str, told: str) -> None:
    code, lines = doctor(*words)
    assert (code, lines[check].split()[0]) == (1, "FAIL")
    assert told in lines[check]


def test_without_a_store_it_checks_what_it_can_and_leaves_no_folder(tmp_path: Path) -> None:
    code, lines = doctor("--store", f"file://{tmp_path}/none/store", "--checkpoint", tmp_path / "new" / "folder")
    assert (code, levels(lines)) == (1, "FAIL skip ok ok ok skip skip")
    assert "there is no folder" in lines["store"]
    assert os.listdir(tmp_path) == []


def test_an_interface_that_does_not_exist_is_named(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib7")
    code, lines = doctor("--store", address)
    assert code == 1
    assert lines["interfaces"].startswith("FAIL GLOO_SOCKET_IFNAME is 'ib7', and host ")
    assert coxless.connect(address).list_keys() == []


@pytest.mark.slow
def test_a_folder_that_hangs_or_is_a_file_is_found(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folder, "HANG", 0.5)
    os.mkfifo(tmp_path / ".runs")  # opening it blocks, as on a hard mount whose server is away
    code, lines = doctor("--store", address, "--ranks", 1, "--checkpoint", tmp_path)
    os.close(os.open(tmp_path / ".runs", os.O_RDWR))  # frees the thread
    assert (code, "hangs" in lines["checkpoint"]) == (1, True)
    code, lines = doctor("--store", address, "--ranks", 1, "--checkpoint", __file__)
    assert (code, "this is a file" in lines["checkpoint"]) == (1, True)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--backend", "mpi"], "'mpi' is not gloo, nccl, or MODULE:FUNCTION"),
        (["--store", "nonsense"], "'nonsense' is not the address of a store"),
        (["--join-timeout", "nan"], "nan is not a number of seconds"),
        (["--ranks", "4", "--world-size", "2"], "it must be at least 4"),
        (["--checkpoint", ""], "--checkpoint is empty"),
    ],
)
def test_wrong_usage_is_one_error(words: list[str], told: str) -> None:
    said = CliRunner().invoke(main, ["doctor", *words])
    assert (said.exit_code, told in said.stderr) == (2, True), said.output


@pytest.mark.long
@needs_etcd()
def test_an_etcd_that_is_never_compacted_is_a_warning_and_a_full_one_a_failure_also_for_status() -> None:
    with LocalEtcd(1, arguments=("--quota-backend-bytes", "1000000")) as etcd:
        address = etcd.address("job")
        code, lines = doctor("--store", address, "--ranks", 1)
        assert (code, lines["store"].startswith("warn etcd has never compacted")) == (0, True)
        store = coxless.connect(address)
        with pytest.raises(RuntimeError, match="database space exceeded"):
            [store.set("large", "x" * 500_000) for _ in range(1000)]
        code, lines = doctor("--store", address, "--ranks", 1)
        assert (code, lines["store"]) == (1, f"FAIL {FULL}")
        said = CliRunner().invoke(main, ["status", address, "--json"])
        assert '"kind": "store_full"' in said.stdout
        store.close()


# --- Several doctors, as threads


def examine(address: str, first_rank: int, **fields: Any) -> tuple[bool, dict[str, str]]:
    job = Job(1, first_rank, 2, address, None, "job", "gloo", "cpu", None, join_timeout=60.0, timeout=60.0)
    lines: dict[str, str] = {}

    def tell(check: str, finding: Finding) -> None:
        lines[check] = f"{lines.get(check, '')} {finding.level} {finding.text}".strip()

    return Examination(job._replace(**fields), tell, lambda line: None).run(), lines


@pytest.mark.slow
def test_a_host_that_never_starts_is_missed_also_if_a_killed_doctor_has_left_its_keys(address: str) -> None:
    store = coxless.connect(address)
    killed = board.Board(store, examination.Host(1, 1, "ab", "h1", 2, "gloo", ""), "job")
    killed.gather(0.0, lambda: None)
    killed._closed.set()
    killed._beating.join()
    healthy, lines = examine(address, 0, join_timeout=1.0)
    assert not healthy
    assert lines["hosts"].startswith("FAIL within 1 s no host came for rank 1")
    source = Source(address)
    assert source.ask(look_at).run is None
    source.close()


@pytest.mark.slow
def test_two_doctors_with_one_rank_both_fail(address: str) -> None:
    for healthy, lines in in_threads(2, lambda _: examine(address, 0)):
        assert (healthy, "both run rank 0" in lines["hosts"], "no host runs rank 1" in lines["hosts"]) == (
            False,
            True,
            True,
        )


@pytest.mark.long
def test_a_host_that_dies_on_the_way_is_named(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(board, "SILENCE", 3.0)
    dying = board.Board(coxless.connect(address), examination.Host(1, 1, "ab", "h1", 2, "gloo", ""), "job")

    def live_a_while() -> None:
        dying.gather(60.0, lambda: None)
        dying.exchange("store", [], 60.0)
        dying._closed.set()

    threading.Thread(target=live_a_while, daemon=True).start()
    healthy, lines = examine(address, 0)
    assert (healthy, "FAIL h1 no longer answers" in lines["hosts"]) == (False, True)
