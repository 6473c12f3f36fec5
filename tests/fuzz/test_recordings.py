"""Damaged recordings: whatever a line contains, the verdict reports it, and nothing is raised."""

import json
import shutil
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from coxless.runtime.recording import Recorder
from coxless.stores.server import start_server
from coxless_traces.cli.validate_command import validate as command
from coxless_traces.validate.verdict import validate
from tests.fuzz.reach import reached, reaches
from tests.impl.crews import crew_of, in_threads

pytestmark = pytest.mark.slow

Spoil = Callable[[list[bytes]], None]


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A recording of two ranks with a failed vote and a leave, and of a supervisor with other processes."""
    folder: Path = tmp_path_factory.mktemp("recorded")
    with pytest.MonkeyPatch.context() as patch, start_server() as server:
        patch.setenv("COXLESS_TRACE", str(folder))

        def body(rank: int) -> None:
            with crew_of(server.address, rank, 2, patience=timedelta(seconds=0.1)) as crew:
                for iteration in crew.iterations():
                    crew.vote(iteration.number != 3)
                    if iteration.number == 5 + rank:
                        return

        in_threads(2, body)
    supervisor = Recorder(folder, "supervisor")
    for what, more in (
        ("started", {}),
        ("exited", {"code": -9}),
        ("marked_dead", {"detail": "0.7-ab"}),
        ("restarted", {"pid": 8}),
    ):
        supervisor.event(what, 0, **{"pid": 7, "code": None, "detail": "", **more})
    assert validate(folder).holds
    return folder


values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=5,
)


@st.composite
def another_value(draw: st.DrawFn) -> Spoil:
    """A line with one field changed or removed."""
    line, number, nested, value, gone = draw(
        st.tuples(st.integers(0), st.integers(0), st.booleans(), values, st.booleans())
    )

    def spoil(lines: list[bytes]) -> None:
        at = line % len(lines)
        fields = json.loads(lines[at])
        name = sorted(fields)[number % len(fields)]
        inside = fields[name]
        if nested and isinstance(inside, list) and inside:
            inside[number % len(inside)] = value
        elif gone:
            del fields[name]
        else:
            fields[name] = value
        lines[at] = json.dumps(fields).encode() + b"\n"

    return spoil


@st.composite
def other_text(draw: st.DrawFn) -> Spoil:
    """A line with a string that is cut or changed."""
    line, place, length, text = draw(
        st.tuples(st.integers(0), st.integers(0), st.integers(0, 9), st.text("0123456789.-:oj, ", max_size=4))
    )

    def spoil(lines: list[bytes]) -> None:
        at = line % len(lines)
        place_ = place % len(lines[at])
        lines[at] = lines[at][:place_] + text.encode() + lines[at][place_ + length :].rstrip(b"\n") + b"\n"

    return spoil


@st.composite
def other_bytes(draw: st.DrawFn) -> Spoil:
    """A recording with an arbitrary line in the middle or at the end."""
    line, garbage = draw(st.tuples(st.integers(0), st.binary(max_size=40)))
    return lambda lines: lines.insert(line % (len(lines) + 1), garbage)


def a_value_of_another_line(line: int, other: int, name: str) -> Spoil:
    """A line with the arguments or the reply of another one of its kind. It is readable, and so has to be judged."""

    def spoil(lines: list[bytes]) -> None:
        read = list(map(json.loads, lines))
        others = {
            at: [b[name] for b in read if name in b and b.get("o") == a.get("o") and b[name] != a[name]]
            for at, a in enumerate(read)
            if name in a
        }
        if places := [at for at in others if others[at]]:
            at = places[line % len(places)]
            lines[at] = json.dumps(read[at] | {name: others[at][other % len(others[at])]}).encode() + b"\n"

    return spoil


borrowed = st.builds(a_value_of_another_line, st.integers(0, 127), st.integers(0, 127), st.sampled_from("ra"))


def a_count_too_high(lines: list[bytes]) -> None:
    at, fields = next((at, each) for at, each in enumerate(map(json.loads, lines)) if each.get("o") == "Add")
    lines[at] = json.dumps(fields | {"r": 9}).encode() + b"\n"


def whole_line(text: str) -> Spoil:
    def spoil(lines: list[bytes]) -> None:
        lines[len(lines) // 2] = text.encode() + b"\n"

    return spoil


@pytest.mark.long
@reaches("admitted", "rejected", "unreadable", "the store's fault")
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=150)
@given(st.integers(0, 2), another_value() | other_text() | other_bytes() | borrowed)
@example(0, a_count_too_high)
@example(0, whole_line("[" * 100_000))
@example(1, whole_line('{"n":"7","t":"op"}'))
@example(0, whole_line('{"n":1,"t":"op","s":[],"o":"Add","a":["rank_0_incarnation",1],"r":1,"b":1,"e":2}'))
@example(
    0,
    whole_line(
        '{"n":1,"t":"op","s":"sign","o":"Set","a":["global_iteration_barrier:0:arrived","0.1-ab.j,"],"r":null,"b":1,"e":2}'
    ),
)
@example(2, whole_line('{"n":1,"t":"event","what":[],"rank":{},"b":0}'))
@example(2, whole_line('{"n":1,"t":"event","what":"marked_dead","rank":0,"detail":7,"b":0}'))
def test_a_spoilt_recording_gets_a_verdict(recorded: Path, tmp_path: Path, which: int, spoil: Spoil) -> None:
    folder = tmp_path / "spoilt"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(recorded, folder)
    path = sorted(folder.glob("*.jsonl"))[which]
    lines = path.read_bytes().splitlines(keepends=True)
    spoil(lines)
    path.write_bytes(b"".join(lines))
    verdict = validate(folder)
    assert verdict.lines >= 0
    done: Any = CliRunner().invoke(command, [str(folder)])
    assert done.exit_code == verdict.code, done.output
    assert done.output.endswith(f"verdict: {verdict.word}\n")
    reached(verdict.word)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=30)
@given(st.from_regex(r"(rank[0-9]|supervisor)\.[0-9]{1,4}\.[0-9]{1,4}\.jsonl", fullmatch=True), st.binary(max_size=60))
@example("rank.jsonl", b'{"n":0,"t":"start"}')
@example("rank0.7.jsonl", b'{"n":0,"t":"start"}')
def test_a_recording_that_is_nobodys_is_told(recorded: Path, tmp_path: Path, name: str, content: bytes) -> None:
    folder = tmp_path / "more"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(recorded, folder)
    (folder / name).write_bytes(content + b"\n?\n")
    verdict = validate(folder)
    assert verdict.word == "unreadable"
    assert any(flaw.file == name for flaw in verdict.flaws), verdict.flaws
