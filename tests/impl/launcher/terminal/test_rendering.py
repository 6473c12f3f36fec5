"""Output reaches the screen as a terminal emulator shows it when it is written directly, and a log in few lines."""

import io
import os

import pytest
import rich.console
import rich.progress
from hypothesis import given
from hypothesis import strategies as st
from tqdm import tqdm

from coxless.launcher.output import OutputForwarder
from coxless.launcher.terminal.display import Display, layout
from coxless.launcher.terminal.pane import Output
from coxless.launcher.terminal.rows import Rows
from tests.impl.launcher.terminal.emulator import Screen


def nested_tqdm(file, pause, leave=False):
    options = {"file": file, "ncols": 70, "mininterval": 0, "miniters": 1}
    for epoch in tqdm(range(2), "outer", **options):
        for _ in tqdm(range(3), "inner", leave=leave, colour="green", **options):
            pause()
        tqdm.write(f"epoch {epoch}", file=file)


def rich_progress(file, pause, transient=False):
    console = rich.console.Console(file=file, force_terminal=True, width=70, _environ={"TERM": "xterm"})
    with rich.progress.Progress(console=console, auto_refresh=False, transient=transient) as progress:
        for name in ("一つ", "two", "three"):
            task = progress.add_task(name, total=2)
            pause()
            console.print(f"[red]begins\n{name}")
            pause()
            progress.update(task, completed=2, refresh=True)


def by_hand(file, pause):
    for text in (
        "a\tb\n\n",
        "\x1b[31mred\nstill\x1b[0m\n",
        "at 1\r",
        "at 2\r",
        "\n",
        "spin |",
        "\b/",
        "\r\n",
        "x" * 99,
    ):
        file.write(text)
        pause()


PROGRAMS = {
    "tqdm": nested_tqdm,
    "tqdm, left": lambda *given: nested_tqdm(*given, leave=True),
    "rich": rich_progress,
    "rich, transient": lambda *given: rich_progress(*given, transient=True),
    "by hand": by_hand,
}


def bursts(program):
    file = io.StringIO()
    program(file, lambda: file.write("\0"))
    return file.getvalue().split("\0")


def picture(screen):
    colored = {(y, x, each.fg) for y, row in screen.buffer.items() for x, each in row.items() if each.data.strip()}
    return screen.text, colored


@pytest.fixture(autouse=True)
def no_monitor_thread(monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)


@pytest.fixture
def shown(tmp_path):
    """A display, and a function that returns its screen."""
    screen = Screen(80, 24)
    with open(tmp_path / "tty", "wb") as writer, open(tmp_path / "tty", "rb") as reader:
        yield Display(writer.fileno(), "utf-8"), lambda: screen.feed(reader.read().replace(b"\n", b"\r\n")) or screen


@pytest.mark.parametrize("size", [1, 10_000])
@pytest.mark.parametrize("name", PROGRAMS)
def test_after_each_slow_step_the_screen_is_that_of_the_program_alone(shown, name, size):
    (display, screen), reference, rows = shown, Screen(80, 24), Rows(on_terminal=True)
    for minute, text in enumerate(bursts(PROGRAMS[name])):
        lines = [each for at in range(0, len(text), size) for each in rows.feed(text[at : at + size], 60 * minute)]
        display.write("".join(each + "\n" for each in lines + rows.settle(60 * minute + 59)))
        display.show([each._replace(cursor=None) for each in rows.live()])
        reference.feed(text.replace("\n", "\r\n").encode())
        assert picture(screen()) == picture(reference)


def test_a_message_appears_above_a_half_typed_answer(shown):
    (display, screen), rows = shown, Rows(on_terminal=True)
    for typed, message in (("(Pdb) ", ""), ("p x", ""), ("yz\b", "news\n"), ("", "more\n")):
        rows.feed(typed, 0)
        display.write(message)
        display.show(rows.live())
    assert (screen().text, screen().before_cursor) == ("news\nmore\n(Pdb) p xyz", "(Pdb) p xy")


def test_more_live_rows_than_the_screen_has_do_not_scroll_it():
    rows = Rows(on_terminal=True)
    rows.feed("\x1b[?25l1\n2\n3\n日本語", 0)
    assert layout(rows.live(), os.terminal_size((5, 4))).lines == ("3", "日本", "語")


def test_a_table_that_is_redrawn_without_a_library_leaves_only_its_first_frame():
    rows = Rows(on_terminal=True)
    lines = rows.feed("a 0\nb 0\n", 0)
    for step in range(1, 9):
        lines += rows.feed(f"\x1b[2Aa {step}\nb {step}\n", step) + rows.settle(step + 1)
    assert lines + rows.feed("end\n", 9) == ["a 0", "b 0", "a 8", "b 8", "end"]


def test_a_rank_cannot_change_the_modes_of_the_terminal():
    rows = Rows(on_terminal=True)
    assert rows.feed("\x1b[?1049h\x1b[?2004h\x1b(0\x1bc\x1b[1mbold\n", 0) == ["\x1b[1mbold\x1b[0m"]


def logged(chunks, seconds=0):
    now, lines = 0, []
    output = Output(0, "stderr", None, on_terminal=False, clock=lambda: now)
    for each in chunks:
        lines += output.lines(each)
        now += seconds
        lines += output.due() or []
    return lines + output.rest()


def test_a_log_gets_the_messages_and_the_last_state_of_a_short_bar():
    lines = logged(map(str.encode, bursts(nested_tqdm)))
    assert [each[:11] for each in lines] == ["epoch 0", "epoch 1", "outer: 100%"]


def test_a_finished_bar_comes_before_the_next_line_of_the_other_stream():
    lines, (reading, writing), (quiet, kept_open) = [], os.pipe(), os.pipe()
    forwarder = OutputForwarder(lambda rank, stream, line: lines.append(line))
    bar = Output(0, "stderr", os.fdopen(quiet, "rb"), on_terminal=False, clock=lambda: 0)
    assert bar.lines(b"\r100%\n") == []
    forwarder._add(bar)
    forwarder.follow(0, "stdout", os.fdopen(reading, "rb"))
    os.write(writing, b"done\n")
    os.close(writing)
    forwarder.close(patience=60)
    os.close(kept_open)
    assert lines == ["100%", "done"]


def test_a_log_gets_a_long_bar_soon_and_then_every_five_minutes():
    seconds = list(map(int, logged((b"\r%d" % each for each in range(1000)), seconds=1)))
    assert seconds == pytest.approx([5, 15, 35, 75, 155, 315, 615, 915, 999], abs=8)


@given(
    st.lists(st.lists(st.sampled_from(["a", " ", "\t", "é", "日", "\u0301", "\x1b[31m", "\f"])).map("".join)),
    st.integers(1, 9),
)
def test_lines_that_redraw_nothing_are_logged_unchanged_wherever_they_are_cut(lines, size):
    data = "".join(each + ("\n", "\r\n")[size % 2] for each in lines).encode()
    assert logged(data[at : at + size] for at in range(0, len(data), size)) == lines


SEQUENCES = [f"\x1b[{number}{command}" for number in ("", 2, 300) for command in "ABCDEFGHJKP@m"]


@given(st.lists(st.sampled_from([*SEQUENCES, "\x1b[?25l", *"\x1b[]\r\n\b\ta日\u0301"])), st.sampled_from([0, 3]))
def test_no_output_keeps_a_later_line_from_being_shown(noise, wrap_at):
    rows = Rows(on_terminal=True)
    rows.wrap_at = wrap_at
    rows.feed("".join(noise), 0)
    layout(rows.live(), os.terminal_size((7, 5)))
    rows.wrap_at = 0
    assert "end" in rows.feed("\n\x1b[0mend\n", 0) + rows.flush()
