"""Each variable is accepted up to its limits, and refused beyond them."""

import re
from dataclasses import FrozenInstanceError
from datetime import timedelta

import pytest

import coxless
from coxless.runtime.config import Settings, Timing, World
from coxless.runtime.crew import joining
from tests.impl.virtual import Clock

TIMES = {name: coxless.join.__kwdefaults__[name] for name in Timing.__dataclass_fields__}


def settings(*flags, **variables):
    environ = {f"COXLESS_{name}": value for name, value in variables.items()}
    return Settings(environ, flags=[f"COXLESS_{name}" for name in flags])


@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        ("COLLECTIVE_TIMEOUT", ["0.5", "1e9"], ["0", "-0.5", "1000000001", "soon", "nan", "1e-9"]),
        ("REJOIN_TIMEOUT", ["0", "3"], ["-0.5", "soon"]),
        ("CHECKPOINT_INTERVAL", ["0"], ["-1"]),
        ("MIN_RANKS", ["1", "2", "1000000"], ["0", "x", "1000001"]),
        ("SAVEPOINT_EVERY", ["1", "2", "9" * 15], ["0", "x", "1" * 16]),
        ("EXACT", ["0", "1"], ["2"]),
        ("STATE", ["inferred", "explicit"], ["all"]),
        ("RESUME_FROM", ["12", "set-aside-1-position-000000012.pt:again"], ["last", "position-12"]),
    ],
)
def test_a_value_beyond_the_limits_is_refused_by_its_name(name, good, bad):
    for value in good:
        settings(**{name: value}).check()
    for value in bad:
        with pytest.raises(ValueError, match=re.escape(f"COXLESS_{name}={value!r} ")):
            settings(**{name: value}).check()


def test_the_error_says_whether_zero_is_allowed_and_quotes_200_characters():
    with pytest.raises(ValueError, match=r"='x{200}' is not allowed: give a number of seconds, more than 0 and"):
        settings(JOIN_TIMEOUT="x" * 201).check()
    with pytest.raises(ValueError, match=r"^--rejoin-timeout '' is not allowed: give a number of seconds, 0 or more"):
        settings("REJOIN_TIMEOUT", REJOIN_TIMEOUT="").check()


def test_each_value_is_read_as_what_it_says(tmp_path):
    given = settings(CHECKPOINT=str(tmp_path / "new"), CHECKPOINT_INTERVAL="2.5", CHECKPOINT_KEEP="3", EXACT="1")
    assert (given.checkpoint(), given.checkpoint_policy()) == (tmp_path / "new", (2.5, 3, None))
    assert (given.exact(), given.drill(), settings(EXACT="0").exact()) == (True, False, False)
    assert [settings(STATE=each).explicit_state() for each in (" explicit", "inferred", "")] == [True, False, False]
    assert settings(CHECKPOINT=str(tmp_path), RESUME_FROM="0012:again").resume_from() == "12:again"
    assert (settings(RESET="`a`; b.c;;").reset(), settings().reset()) == (["a", "b.c"], [])
    assert settings(MIN_RANKS="300").min_ranks(1, 300) == 300


def test_a_checkpoint_needs_a_folder(tmp_path):
    (tmp_path / "file").touch()
    for given, said in [
        (settings(CHECKPOINT=str(tmp_path / "file/below")), f"since '{tmp_path}/file' is a file"),
        (settings("CHECKPOINT", CHECKPOINT=""), "--checkpoint '' is empty"),
        (settings("CHECKPOINT_KEEP", CHECKPOINT_KEEP="2"), "--checkpoint-keep '2' needs a folder"),
    ]:
        with pytest.raises(ValueError, match=re.escape(said)):
            given.check()
    settings(CHECKPOINT_KEEP="2").check()  # the script may name the folder


def test_the_script_s_durations_are_shortened_to_fit_a_variable():
    timing = settings(HEARTBEAT_TIMEOUT="0.9", STALL_TIMEOUT="60", ADVANCE_TIMEOUT="0.3").timing(**TIMES)
    assert (timing.heartbeat_interval, timing.patience) == (timedelta(seconds=0.15), timedelta(seconds=0.15))
    assert settings(HEARTBEAT_TIMEOUT="100").timing(**TIMES).heartbeat_interval == TIMES["heartbeat_interval"]


def test_a_heartbeat_interval_from_a_variable_has_to_be_below_the_timeout():
    assert settings(HEARTBEAT_INTERVAL="29").timing(**TIMES).heartbeat_interval == timedelta(seconds=29)
    for interval in ("30", "31"):
        with pytest.raises(ValueError, match="must be shorter than the script's heartbeat_timeout of 30 s"):
            settings(HEARTBEAT_INTERVAL=interval).timing(**TIMES)
    with pytest.raises(ValueError, match="must be shorter than COXLESS_STALL_TIMEOUT='2'"):
        settings(HEARTBEAT_INTERVAL="2", STALL_TIMEOUT="2").check()


@pytest.mark.parametrize(("timeout", "warns"), [(29, True), (30, True), (31, False)])
def test_an_advance_that_ends_before_a_silent_rank_is_dropped_gets_a_warning(caplog, timeout, warns):
    Timing(**TIMES | {"timeout": timedelta(seconds=timeout)})
    assert ("is not shorter than timeout" in caplog.text) == warns


def test_a_world_and_its_durations_have_limits_and_never_change():
    world = World(999_999, 1_000_000, 1_000_000)
    timing = Timing(**TIMES | {"patience": timedelta(seconds=0.5)})
    for call, said in [
        (lambda: World(0, 1_000_001, 1), "at most 1000000"),
        (lambda: World(6, 6, 1), "it must be 0 to 5"),
        (lambda: World(0, 0, 1), "at least 1"),
        (lambda: Timing(**TIMES | {"patience": timedelta(seconds=0.501)}), "patience must be at most"),
    ]:
        with pytest.raises(ValueError, match=said):
            call()
    for value, name in ((world, "rank"), (timing, "timeout")):
        with pytest.raises(FrozenInstanceError):
            setattr(value, name, 1)


@pytest.mark.parametrize(("connecting", "left"), [(4, 6), (9.75, 0.5)])
def test_all_connections_of_a_join_share_ten_seconds(monkeypatch, connecting, left):
    clock = Clock().installed(monkeypatch, "runtime.crew.joining")
    clock.now = 1.5
    monkeypatch.setattr(joining, "connect", lambda *_, **__: clock.sleep(connecting))
    monkeypatch.setattr(joining, "Crew", lambda *_, limit, **__: limit)
    assert coxless.join("127.0.0.1:1", rank=0, world_size=1) == timedelta(seconds=left)


def test_the_ranks_of_a_sharded_machine_cannot_join_without_a_store(monkeypatch):
    monkeypatch.setenv("COXLESS_JOB_STORE", "127.0.0.1:1")
    with pytest.raises(ValueError, match="would be a crew of their own"):
        coxless.join()


@pytest.mark.parametrize("name", sorted(TIMES.keys() - {"stall_timeout"}))
def test_only_the_stall_timeout_may_be_none(name):
    with pytest.raises(TypeError, match=f"^{name} must be a datetime.timedelta"):
        Timing(**TIMES | {name: None})
