"""Settings that `coxless run` hands to any script, and the rescue folder."""

import json
import shlex
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner
from torch.distributed import HashStore

import coxless
from coxless import cli, hosts
from coxless.launcher.rank_process import rank_environment
from coxless.launcher.supervisor import Supervisor, backoff
from coxless.runtime.config import duration_from_env

SECOND = timedelta(seconds=1)


@pytest.fixture
def given(monkeypatch):
    def set_variables(**variables):
        for name, text in variables.items():
            monkeypatch.setenv(f"COXLESS_{name.upper()}", text)

    return set_variables


@pytest.fixture
def run(tmp_path, monkeypatch):
    (tmp_path / "t mp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "t mp"))
    monkeypatch.chdir(tmp_path)

    def coxless_run(flags, code="open('started', 'w')"):
        command = ["--no-python", sys.executable, "-S", "-c", f"import json, os, pathlib, sys\n{code}"]
        return CliRunner().invoke(cli.main, ["run", "-q", "-n", "2", *shlex.split(flags), *command])

    return coxless_run


def join(**arguments):
    with coxless.join(HashStore(), rank=0, world_size=3, **arguments) as crew:
        return crew


def test_variables_win_over_arguments(given):
    given(min_ranks="2", heartbeat_interval="2", heartbeat_timeout="3", join_timeout="4.5")
    given(advance_timeout="50", stall_timeout="6")
    crew = join(min_ranks=3, heartbeat_interval=SECOND, join_timeout=SECOND, timeout=SECOND)
    assert crew.world.min_ranks == 2
    assert crew.timing == type(crew.timing)(2 * SECOND, 3 * SECOND, SECOND / 4, 4.5 * SECOND, 50 * SECOND, 6 * SECOND)


@pytest.mark.parametrize(
    ("variables", "interval", "patience"),
    [
        ({"heartbeat_timeout": "3"}, 0.5, 0.25),
        ({"heartbeat_timeout": "300"}, 5, 0.25),
        ({"heartbeat_timeout": ""}, 5, 0.25),
        ({"stall_timeout": "1.5"}, 0.25, 0.25),
        ({"advance_timeout": "0.25"}, 5, 0.125),
    ],
)
def test_a_timeout_alone_works(given, variables, interval, patience):
    given(**variables)
    timing = join().timing
    assert (timing.heartbeat_interval, timing.patience) == (interval * SECOND, patience * SECOND)


BAD = [
    *[
        ({"join_timeout": text}, "give a number of seconds")
        for text in ("0", "-1", "nan", "inf", "1e300", "1e-9", "5s")
    ],
    ({"collective_timeout": "0"}, "more than 0"),
    ({"rejoin_timeout": "-1"}, "0 or more"),
    ({"min_ranks": "0"}, "at least 1"),
    ({"min_ranks": "1.5"}, "whole number"),
    ({"min_ranks": "4"}, "start more ranks"),
    ({"heartbeat_interval": "3", "heartbeat_timeout": "3"}, "leave the interval out"),
    ({"heartbeat_interval": "3", "stall_timeout": "2"}, "leave the interval out"),
    ({"checkpoint": __file__}, "is a file"),
    ({"checkpoint": f"{__file__}/below"}, "is a file"),
]


@pytest.mark.parametrize(("settings", "way_out"), BAD)
def test_a_bad_value_is_named_by_the_launcher_and_by_join(run, given, settings, way_out):
    flags = [f"--{name.replace('_', '-')} {text!r}" for name, text in settings.items()]
    ended = run(" ".join(flags))
    assert (ended.exit_code, Path("started").exists()) == (2, False)
    assert all(part in ended.output for part in (*flags, way_out)), ended.output
    given(**settings)
    with pytest.raises(ValueError, match=way_out) as raised:
        join()
    assert all(f"COXLESS_{name.upper()}={text!r}" in str(raised.value) for name, text in settings.items())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "folder", "meant"),
    [
        ("a b/rescue/savepoint-000000009/manifest.json", "a b", "a b/rescue"),
        ("a/rescue/0badcafe-1/position-000000009.pt", "a", "a/rescue/0badcafe-1"),
        ("a/rescue/0badcafe-1/position-000000009.pt", "a/rescue", "a/rescue/0badcafe-1"),
        ("a/position-000000009-0/shard-0-of-1.json", "a/position-000000009-0", "a"),
        ("a/savepoint-000000009/manifest.json", "a", None),
        ("a/position-000000009.pt", "a/new", None),
        ("a/logs/train.log", "a", None),
    ],
)
def test_a_folder_above_or_below_the_checkpoints_gets_a_warning_that_names_the_right_one(run, file, folder, meant):
    Path(file).parent.mkdir(parents=True)
    Path(file).touch()
    ended = run(f"--checkpoint {folder!r}")
    assert ended.exit_code == 0, ended.output
    told = [shlex.split(line)[-1] for line in ended.stderr.splitlines() if "has no checkpoints" in line]
    assert told == ([] if meant is None else [str(Path(meant).absolute())])


def test_an_interval_that_does_not_fit_the_script_is_named(given):
    given(heartbeat_interval="40")
    with pytest.raises(ValueError, match=r"='40' must be shorter than the script's heartbeat_timeout of 30 s"):
        join()


def test_duration_from_env(given):
    assert duration_from_env("COXLESS_REJOIN_TIMEOUT", SECOND) == SECOND
    given(rejoin_timeout="0")
    assert duration_from_env("COXLESS_REJOIN_TIMEOUT", SECOND, zero=True) == timedelta(0)
    with pytest.raises(ValueError, match="COXLESS_REJOIN_TIMEOUT='0'"):
        duration_from_env("COXLESS_REJOIN_TIMEOUT", SECOND)


@pytest.mark.parametrize(("variable", "restarts", "expected"), [("", 3, "60"), ("", 0, "0"), ("7", 0, "7")])
def test_ranks_wait_for_a_restart_only_if_there_can_be_one(given, variable, restarts, expected):
    given(rejoin_timeout=variable)
    place = {"rank": 0, "local_rank": 0, "ranks": 1, "world_size": 1, "store": "127.0.0.1:1", "run_id": ""}
    assert rank_environment(restarts=0, max_restarts=restarts, **place)["COXLESS_REJOIN_TIMEOUT"] == expected


def host(store, number, **options):
    local = {"local_store": HashStore(), "local_rank": 0, "local_world_size": 1} | options
    return hosts.join(store, host=number, hosts=2, run_id="job", **local)


@pytest.mark.parametrize(("min_ranks", "min_hosts"), [("2", 1), ("3", 2)])
def test_min_ranks_counts_the_ranks_of_all_hosts(given, min_ranks, min_hosts):
    given(min_ranks=min_ranks, heartbeat_timeout="3")
    with host(HashStore(), 0, local_world_size=2) as crew:
        assert (crew._local.world.min_ranks, crew._membership.hosts.min_ranks) == (1, min_hosts)
        assert crew._membership.timing.heartbeat_timeout == 3 * SECOND
        assert crew.await_return([2, 3], 999 * SECOND) == {2, 3}


@pytest.mark.slow
def test_a_leader_that_waits_for_other_hosts_has_not_stalled(given):
    given(stall_timeout="0.6")
    store = HashStore()
    with host(store, 0) as first, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(first.advance)
        time.sleep(1.2)
        stalled = first._local._housekeeper.stalled
        with host(store, 1) as second:
            assert (second.advance().world_size, waiting.result().world_size, stalled) == (2, 2, False)


@pytest.mark.processes
def test_flags_reach_the_ranks(run, given, address, tmp_path):
    given(join_timeout="bad, but the flag wins", stall_timeout="9")
    names = "min-ranks heartbeat-interval heartbeat-timeout join-timeout advance-timeout collective-timeout"
    flags = {name: str(number) for number, name in enumerate(names.split(), 1)} | {"rejoin-timeout": "0"}
    ended = run(
        f"--store {address} --checkpoint saved " + " ".join(f"--{name} {text}" for name, text in flags.items()),
        "pathlib.Path(os.environ['RANK']).write_text(json.dumps({k: v for k, v in os.environ.items() if 'COX' in k}))",
    )
    assert ended.exit_code == 0, ended.output
    expected = flags | {"stall-timeout": "9", "checkpoint": str(tmp_path / "saved")}
    found = json.loads(Path("1").read_text())
    assert {name: found[f"COXLESS_{name.upper().replace('-', '_')}"] for name in expected} == expected


@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "code", "kept"), [("position-7.pt", 1, True), ("position-7.pt", 0, False), ("position-7.pt.tmp", 1, False)]
)
def test_only_the_state_of_a_failed_run_is_kept(run, address, tmp_path, name, code, kept):
    ended = run(
        f"--store {address} --restarts 0",
        "rescue = pathlib.Path(os.environ['COXLESS_RESCUE']); rescue.mkdir(exist_ok=True)\n"
        f"(rescue / {name!r}).touch(); (rescue.parent / 'other').touch(); sys.exit({code})",
    )
    left = sorted((tmp_path / "t mp").rglob("*"))
    assert (ended.exit_code, [path.name for path in left[1:]]) == (code, ["rescue", name] if kept else [])
    if kept:
        (line,) = ended.output.splitlines()
        assert shlex.split(line)[-2:] == ["--checkpoint", str(left[1])]
    else:
        assert (left, ended.output) == ([], "")


@pytest.mark.processes
def test_all_ranks_and_restarts_get_the_same_new_rescue_folder(address):
    lines = []
    code = "import os; path = os.environ['COXLESS_RESCUE']; print(path, os.path.exists(path)); raise SystemExit(1)"
    supervisor = Supervisor(
        [sys.executable, "-S", "-c", code],
        ranks=2,
        store=address,
        restart=backoff(1, first=timedelta(0)),
        on_line=lambda *line: lines.append(line[-1]),
    )
    assert (supervisor.run(), supervisor.rescued) == (1, None)
    assert (len(lines), len(set(lines)), lines[0].split()[-1]) == (4, 1, "False")


@pytest.mark.processes
def test_ranks_that_end_well_without_their_last_checkpoint_give_exit_code_1(run, address, tmp_path):
    ended = run(
        f"--store {address}",
        "rescue = pathlib.Path(os.environ['COXLESS_RESCUE']); rescue.mkdir(exist_ok=True)\n"
        "(rescue / 'position-7.pt').touch(); (rescue / '.unsaved-7').touch()",
    )
    assert ended.exit_code == 1 and any((tmp_path / "t mp").rglob("position-7.pt"))
