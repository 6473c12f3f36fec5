"""Splits a stream's output into final lines and rows that may still be redrawn. It does no I/O, and reads no clock.

A terminal emulator would not do: its grid cuts long lines, and never says that a line is final.
"""

import math
import re
from dataclasses import dataclass, field
from itertools import groupby, repeat
from typing import NamedTuple

from rich.cells import get_character_cell_size

from coxless.launcher.output import LONGEST_LINE

SETTLED = 0.5
"""Seconds after which the cursor is not expected back in a row. tqdm leaves one briefly to draw a nested bar."""
RESET = "\x1b[0m"
_MOST_ROWS = 200
_LONGEST_SEQUENCE = 2000
_TOKEN = re.compile(
    r"(?P<text>[^\x00-\x1f]+)"
    r"|\x1b\[(?P<arguments>[0-?]*)[ -/]*(?P<command>[@-~])"
    r"|\x1b[\]P_][^\x07\x1b\n]*(?:\x07|\x1b\\)"
    r"|(?P<incomplete>\x1b(?:\[[ -?]*|[\]P_][^\x07\x1b\n]*\x1b?|[ -/]*)\Z)"
    r"|\x1b[ -/]*[0-~]|[\x00-\x1f]"
)
_PLAIN_LINES = re.compile(r"(?:[^\x00-\x08\n-\x1f]++\n)+")
_HARMLESS = ("\a", "\x1b]0;", "\x1b]2;", "\x1b]8;")
"""The bell, window titles and hyperlinks."""

Cell = tuple[str, str]
"""The escape sequences of its style, and its character. The cell after a wide character has none."""
BLANK: Cell = "", " "


class LiveRow(NamedTuple):
    """A row that is not final."""

    cells: list[Cell]
    cursor: int | None = None
    """The column of the cursor, if it is in this row."""


def styled(cells: list[Cell]) -> str:
    """The text of these cells with their colours."""
    runs = ((style, "".join(each for _, each in run)) for style, run in groupby(cells, key=lambda cell: cell[0]))
    return "".join(style + text + RESET if style else text for style, text in runs)


@dataclass
class _Row:
    cells: list[Cell] = field(default_factory=list)
    source: str | None = ""
    """The text as it was written. None once a part has been overwritten."""
    is_redrawn: bool = False
    left_at: float = -math.inf

    @property
    def is_blank(self) -> bool:
        return all(each == " " for _, each in self.cells)

    def line(self) -> str:
        return styled(self.cells).rstrip(" ") if self.source is None or self.is_redrawn else self.source


class Rows:
    """The rows of one stream that its cursor may still reach. The methods return the lines that have become final."""

    def __init__(self, *, on_terminal: bool) -> None:
        """on_terminal: each line sets its own colours, and loses the sequences that would affect the whole screen."""
        self.wrap_at = 0
        """Set it to the terminal's width while a line editor runs, which moves within wrapped lines."""
        self.is_editing = False
        """Whether the cursor keys are in application mode. pdb's line editor sets it, and may return to any row."""
        self._on_terminal = on_terminal
        self._rows, self._y, self._x = [_Row()], 0, 0
        self._final: list[str] = []
        self._style = self._incomplete = ""
        self._now = 0.0
        self._has_moved = self._has_gone_up = self._is_hidden = self._begins_frame = False
        self._frame_rows: int | None = None
        """After the cursor has gone up into final lines: how many line ends may still belong to that redraw."""

    def feed(self, text: str, now: float) -> list[str]:
        """Interpret more output."""
        text, self._incomplete, self._now, at = self._incomplete + text, "", now, 0
        while at < len(text):
            if self._is_idle and (plain := _PLAIN_LINES.match(text, at)):
                self._final += plain[0].split("\n")[:-1]
                at = plain.end()
                continue
            token = _TOKEN.match(text, at)
            assert token is not None
            self._apply(token)
            at = token.end()
        return self._taken()

    def settle(self, now: float, *, hurry: bool = False) -> list[str]:
        """Finish the rows that the cursor has left for good. hurry: at once, unless it has ever come back."""
        patience = 0.0 if hurry and not self._has_gone_up else SETTLED
        while self._y and not (self._draws_frames or self.is_editing) and now - self._rows[0].left_at >= patience:
            self._finish(1)
        return self._taken()

    def flush(self) -> list[str]:
        """Finish all rows, as at the end of the stream."""
        while len(self._rows) > self._y and self._rows[-1].is_blank:
            self._rows.pop()
        self._finish(len(self._rows))
        self._rows, self._y, self._x = [_Row()], 0, 0
        return self._taken()

    def live(self) -> list[LiveRow]:
        """The rows to show below the final lines. Empty ones are left out: tqdm's `position` makes them."""
        return [
            LiveRow(list(row.cells), self._x if y == self._y else None)
            for y, row in enumerate(self._rows)
            if not row.is_blank
        ]

    def bars(self) -> list[str]:
        """The present text of the rows that are being redrawn."""
        return [row.line() for row in self._rows if (row.is_redrawn or self._draws_frames) and not row.is_blank]

    @property
    def is_empty(self) -> bool:
        """Whether all output is final."""
        return len(self._rows) == 1 and not self._rows[0].cells

    @property
    def has_open_line(self) -> bool:
        """Whether the cursor is behind text that is no bar, as it is at a prompt."""
        return self._x > 0 and not self._rows[self._y].is_redrawn and not self._draws_frames

    @property
    def _draws_frames(self) -> bool:
        """Whether the cursor rests below the rows that it redraws. rich does that, and hides it meanwhile."""
        return self._is_hidden or self._frame_rows is not None

    @property
    def _is_idle(self) -> bool:
        has_state = self._style or self._has_moved or self._draws_frames
        return self.is_empty and self._rows[0].source == "" and not self._rows[0].is_redrawn and not has_state

    @property
    def _margin(self) -> int:
        """The first column of the screen line with the cursor. A line wraps only at the character after its last."""
        if not self.wrap_at:
            return 0
        x = self._x if self._has_moved else max(self._x - 1, 0)
        return x - x % self.wrap_at

    def _taken(self) -> list[str]:
        final, self._final = self._final, []
        return final

    def _finish(self, count: int) -> None:
        self._final += [row.line() for row in self._rows[:count]]
        del self._rows[:count]
        self._y -= count

    def _apply(self, token: re.Match[str]) -> None:
        text = token[0]
        if token["text"] or text == "\t":
            self._write(text)
        elif token["command"]:
            self._command(token["command"], token["arguments"], text)
        elif token["incomplete"] and len(text) < _LONGEST_SEQUENCE:
            self._incomplete = text
        elif text == "\n":
            self._new_line()
        elif text == "\r":
            self._move_to(self._margin)
        elif text == "\b":
            self._move_to(self._x - 1)
        elif not self._on_terminal or text.startswith(_HARMLESS):
            self._note(text)

    def _note(self, text: str) -> None:
        if (row := self._rows[self._y]).source is not None:
            row.source = row.source + text if len(row.source) < 4 * LONGEST_LINE else None

    def _write(self, text: str) -> None:
        if self._begins_frame and self._draws_frames and not self.is_editing:
            self._finish(self._y)
        row = self._rows[self._y]
        if self._has_moved or self._x < len(row.cells):
            row.source, row.is_redrawn = None, self._has_moved
            if self._x == 0 and not self.wrap_at:  # the end of a longer bar would garble the new text
                row.cells.clear()
        self._note(self._style + text + RESET if self._on_terminal and self._style else text)
        row.cells += [BLANK] * (self._x - len(row.cells))
        self._put(row, " " * (8 - self._x % 8) if text == "\t" else text)
        self._has_moved = self._begins_frame = False
        if self._x >= LONGEST_LINE:
            self._new_line()

    def _put(self, row: _Row, text: str) -> None:
        if text.isascii():
            row.cells[self._x : self._x + len(text)] = zip(repeat(self._style), text)
            self._x += len(text)
            return
        for each in text:
            size = 1 if each < "\x7f" else get_character_cell_size(each)
            if size == 0 and self._x:
                style, base = row.cells[self._x - 1]
                row.cells[self._x - 1] = style, base + each
            else:
                cells = [(self._style, each), (self._style, "")][: max(size, 1)]
                row.cells[self._x : self._x + len(cells)] = cells
                self._x += len(cells)

    def _move_to(self, x: int) -> None:
        self._x, self._has_moved = min(max(x, 0), LONGEST_LINE), True

    def _new_line(self) -> None:
        row = self._rows[self._y]
        if self.wrap_at and self._margin + self.wrap_at < len(row.cells):
            self._move_to(self._margin + self.wrap_at)
            return
        self._down()
        self._x, self._has_moved = 0, False
        if not (self._draws_frames or self.is_editing or row.is_redrawn or row.is_blank):
            self._finish(self._y)

    def _down(self) -> None:
        self._rows[self._y].left_at = self._now
        self._y += 1
        if self._y == len(self._rows):
            self._rows.append(_Row())
        if len(self._rows) > _MOST_ROWS:
            self._finish(1)
        self._frame_rows = self._frame_rows - 1 if self._frame_rows else None

    def _up(self) -> None:
        if self._margin:
            self._move_to(self._x - self.wrap_at)
            return
        if self._y == 0 or self._frame_rows is not None:
            self._frame_rows = min((self._frame_rows or 0) + 1, _MOST_ROWS)
        if self._y:
            self._y -= 1
        elif len(self._rows) < _MOST_ROWS:
            self._rows.insert(0, _Row())
        self._begins_frame = self._has_gone_up = True

    def _command(self, command: str, arguments: str, text: str) -> None:
        number = int(arguments) if arguments.isdecimal() and len(arguments) < 5 else 0
        count = number or 1
        match command:
            case "m" if arguments[:1] not in (">", "?"):
                self._set_style(arguments, text)
            case "A" | "B" | "E" | "F":
                for _ in range(min(count, _MOST_ROWS)):
                    (self._up if command in "AF" else self._down)()
                if command in "EF":
                    self._move_to(0)
            case "C" | "D":
                self._move_to(self._x + count if command == "C" else self._x - count)
            case "G":
                self._move_to(self._margin + count - 1)
            case "H" if self._draws_frames and arguments in ("", "1;1"):
                self._y = 0
                self._move_to(0)
            case "J" | "K" | "P" | "@":
                self._edit(command, number)
            case "h" | "l" if arguments == "?1":
                self.is_editing = command == "h"
            case "h" | "l" if arguments == "?25":
                self._is_hidden, self._begins_frame = command == "l", False
                for row in self._rows:  # rich erases a transient bar after it has shown the cursor
                    row.left_at = self._now

    def _set_style(self, arguments: str, text: str) -> None:
        if not arguments.strip("0"):
            self._style = ""
        elif arguments.startswith(("0;", "00;")) or len(self._style) > _LONGEST_SEQUENCE:
            self._style = text
        else:
            self._style = self._style.replace(text, "") + text
        if not self._on_terminal:
            self._note(text)

    def _edit(self, command: str, number: int) -> None:
        """Erase, delete or insert within the screen line of the cursor."""
        row, x, margin = self._rows[self._y], self._x, self._margin
        end = margin + (self.wrap_at or LONGEST_LINE)
        before, after, wrapped = row.cells[:x], row.cells[x:end], row.cells[end:]
        if command == "P":
            after = after[number or 1 :]
        elif command == "@":
            after = [BLANK] * (number or 1) + after
        elif command == "J":
            after, wrapped = [], []
            del self._rows[self._y + 1 :]
        else:
            if number:
                before[margin:] = [BLANK] * (x - margin)
                self._begins_frame = True
            if number != 1:
                after = []
        cells = (before + after)[:end]
        if wrapped:
            cells += [BLANK] * (end - len(cells)) + wrapped
        if cells != row.cells:
            row.cells, row.source = cells, None
