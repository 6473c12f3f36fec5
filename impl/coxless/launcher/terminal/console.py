"""Connects the ranks of `coxless run` to its own standard streams, whether those are a terminal, pipes or files."""

import logging
import math
import os
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from typing import IO, Self, TextIO, cast

from coxless.launcher.output import OnLine, OutputForwarder, print_line
from coxless.launcher.terminal.display import Display, is_foreground, size_of
from coxless.launcher.terminal.keyboard import END_OF_INPUT, Keyboard
from coxless.launcher.terminal.pane import Pane
from coxless.launcher.terminal.prompts import unread_bytes
from coxless.launcher.terminal.rows import LiveRow
from coxless.launcher.terminal.streams import STDERR, STDIN, STDOUT, Streams
from coxless.protocol.variables import variable

logger = logging.getLogger(__name__)

_TICK, _TYPING_TICK = 0.1, 0.02
_KEEPS_FOCUS = 0.5
"""Seconds in which a rank may come to its next prompt, before the keys go to another one."""
_ANNOUNCE_AFTER = 1.0
_PATIENCE = 1.0
"""Seconds to wait for the console's thread. After Ctrl-S its writes block."""
_NARROWEST = 20


class Console:
    """Within a `with` block it draws the ranks' bars and prompts, and passes on what is typed."""

    def __init__(self, stamp: Callable[[], str] = str) -> None:
        """stamp: gives what each line begins with."""
        self._stamp = stamp
        terminals = _terminal_outputs()
        self.on_terminal = tuple(terminals)
        """The names of the output streams that go to the terminal."""
        self._display = next((Display(each.fileno(), each.encoding) for each in terminals.values()), None)
        self._pipes = [name for name in (STDOUT, STDERR) if stat.S_ISFIFO(_file_mode(getattr(sys, name)))]
        mode = _file_mode(sys.stdin)
        self._keyboard = Keyboard() if mode and os.isatty(0) else None
        self._has_pipe, self._shares_stdin = stat.S_ISFIFO(mode), stat.S_ISFIFO(mode) or stat.S_ISREG(mode)
        self._unread, self._stdin_was_read = 0, False
        self._panes: dict[Streams, Pane] = {}
        self._labels: set[int] = set()
        self._focus: Pane | None = None
        self._focus_until = -math.inf
        self._has_input = True
        self._lock, self._closed, self._opened = threading.Lock(), threading.Event(), ExitStack()
        self._thread = threading.Thread(target=self._run, name="coxless-console", daemon=True)

    def __enter__(self) -> Self:
        if STDERR in self.on_terminal:
            self._opened.enter_context(redirect_stderr(cast(IO[str], self._display)))
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        with self._opened, self.released():
            for pane in self._all():
                pane.close()

    # --- For the supervisor. Only `print_line` and `released` wait for the terminal.

    def forwarder(self, on_line: OnLine) -> OutputForwarder:
        """A forwarder whose processes are connected to this console."""
        return _Forwarder(on_line, self._add)

    def print_line(self, rank: int, stream: str, line: str) -> None:
        """Print a final line of a rank."""
        if self._display is not None and stream in self.on_terminal:
            self._display.write(f"{self._prefix(rank)}{line}\n")
            return
        if self._display is not None and stream in self._pipes:
            self._display.make_room()
        print_line(rank, stream, line, stamp=self._stamp())

    def is_at_prompt(self, pid: int) -> bool:
        """Whether a rank's process does nothing until it gets input, or is between two prompts."""
        return any(
            each.streams.pid == pid and (each.is_at_prompt or (each is self._focus and not each.waits))
            for each in self._all()
        )

    def stepped(self, pid: int) -> None:
        """Note that a process trains. If it waits for input meanwhile, that is no prompt."""
        for each in self._all():
            if each.streams.pid == pid:
                each.stepped(time.monotonic())

    def end_input(self) -> None:
        """Answer each prompt with the end of the input from now on, so that a debugger quits."""
        self._has_input = False

    @contextmanager
    def released(self) -> Iterator[None]:
        """Within the block the terminal is as the shell has left it."""
        with ExitStack() as stack:
            if self._lock.acquire(timeout=_PATIENCE):
                stack.callback(self._lock.release)
                if self._display is not None:
                    eraser = threading.Thread(target=self._display.show, args=([],), daemon=True)
                    eraser.start()
                    eraser.join(_PATIENCE)
            if self._keyboard is not None:
                self._keyboard.release()
            yield

    def _add(self, rank: int, label: int) -> Pane:
        self._watch_stdin()
        if self._stdin_was_read and label in self._labels:
            self._stdin_was_read = False
            logger.warning(
                "the ranks have read from stdin, and after this restart they get only the rest of it. If the script "
                "needs that input again, let it open a file"
            )
        self._labels.add(label)
        on_terminal = (STDIN, *self.on_terminal) if self._keyboard else self.on_terminal
        pane = Pane(rank, label, Streams(on_terminal, inherits_stdin=self._shares_stdin))
        self._resize(pane)
        self._panes[pane.streams] = pane
        return pane

    def _all(self) -> list[Pane]:
        return sorted(self._panes.copy().values(), key=lambda each: each.label)

    def _prefix(self, rank: int) -> str:
        return f"{self._stamp()}[rank {rank}] "

    def _resize(self, pane: Pane) -> None:
        if pane.on_terminal is not None:
            size = size_of(0 if self._display is None else self._display.fileno())
            pane.resize(size.lines, max(size.columns - len(self._prefix(pane.label)), _NARROWEST))

    def _watch_stdin(self) -> None:
        if self._shares_stdin:
            before, self._unread = self._unread, unread_bytes(0)
            self._stdin_was_read |= self._unread < before

    # --- The thread

    def _run(self) -> None:
        while not self._closed.wait(_TYPING_TICK if self._focus and self._focus.is_at_prompt else _TICK):
            with self._lock:
                if not self._closed.is_set():
                    self._tick(time.monotonic())

    def _tick(self, now: float) -> None:
        self._watch_stdin()
        for pane in self._all():
            if pane.streams.has_ended:
                self._panes.pop(pane.streams).close()
                continue
            self._resize(pane)
            if self._keyboard or self._has_pipe:
                pane.look(now, piped=self._has_pipe)
        panes = self._all()
        draws = self._display is not None and is_foreground(self._display.fileno())
        if self._keyboard is not None:  # before the prompt is shown, which may ask for a password
            self._pass_keys(self._keyboard, panes, now, echoes=not draws)
        for pane in panes:
            self._announce(pane, now)
            for output in pane.outputs:
                output.is_displayed = draws and output is pane.on_terminal
                output.shows_prompt = pane.is_at_prompt and not output.is_displayed
        if self._display is not None:
            self._display.show(self._live_rows(panes, now) if draws else [])

    def _announce(self, pane: Pane, now: float) -> None:
        """Say that a rank waits, where the user may not see its prompt or cannot answer it."""
        if pane.is_announced or not pane.is_at_prompt or now - pane.waits_since < _ANNOUNCE_AFTER:
            return
        if self._has_pipe:
            self._stdin_was_read, hint = True, " from the launcher's stdin, which is a pipe"
        elif not is_foreground(0):
            hint = ": bring the job to the foreground, with fg"
        elif len(self.on_terminal) < 2:
            hint = ""
        else:
            return
        pane.is_announced = True
        logger.warning("rank %d waits for input%s", pane.label, hint)

    def _pass_keys(self, keyboard: Keyboard, panes: list[Pane], now: float, *, echoes: bool) -> None:
        """echoes: the rank's own echo is not shown, so the real terminal has to."""
        if not self._has_input:
            for pane in panes:
                if pane.is_at_prompt:
                    pane.type(END_OF_INPUT)
        may_read = self._has_input and is_foreground(0)
        self._move_focus(panes if may_read else [], now)
        if (focus := self._focus) is not None:
            keyboard.take(focus.line_modes() if echoes else 0)
            if focus.waits and (keys := keyboard.read()):
                focus.type(keys)
            return
        keyboard.release()
        # The kernel does not show a wait in `select`, and other kernels than Linux show none. Go by the output there.
        asking = (pane for pane in panes if any(each.has_open_line() for each in pane.outputs))
        if may_read and keyboard.has_line() and (asker := next(asking, None)) is not None:
            asker.type(keyboard.read())

    def _move_focus(self, panes: list[Pane], now: float) -> None:
        """Keep the keys with one rank while it asks for more, and then give them to the lowest that waits."""
        old = self._focus
        if old is None or old not in panes or not (old.is_at_prompt or now < self._focus_until):
            waiting = [each for each in panes if each.is_at_prompt] or [each for each in panes if each.waits]
            self._focus = next(iter(waiting), None)
        if self._focus is not None and self._focus.is_at_prompt:
            self._focus_until = now + _KEEPS_FOCUS
        if old is not None and old is not self._focus and old.on_terminal is not None:
            old.on_terminal.wrap_at(0)

    def _live_rows(self, panes: list[Pane], now: float) -> list[LiveRow]:
        """The rows of all ranks with their prefixes. The rank that gets the keys comes last, and has the cursor."""
        rows = []
        for pane in sorted(panes, key=lambda each: each is self._focus):
            prefix = [("", each) for each in self._prefix(pane.label)]
            has_cursor = pane is self._focus and now < self._focus_until
            for cells, x in pane.on_terminal.live() if pane.on_terminal else ():
                rows.append(LiveRow(prefix + cells, len(prefix) + x if has_cursor and x is not None else None))
        return rows


class _Forwarder(OutputForwarder):
    def __init__(self, on_line: OnLine, add_pane: Callable[[int, int], Pane]) -> None:
        super().__init__(on_line)
        self._add_pane = add_pane

    def connect(self, rank: int, environment: Mapping[str, str]) -> Streams:
        pane = self._add_pane(rank, int(variable("RANK", environment) or rank))
        for output in pane.outputs:
            self._add(output)
        return pane.streams


def _file_mode(stream: IO[str] | None) -> int:
    """0 for a stream that is closed, or has no descriptor."""
    with suppress(OSError, ValueError):
        if stream is not None:
            return os.fstat(stream.fileno()).st_mode
    return 0


def _terminal_outputs() -> dict[str, TextIO]:
    """Those of stdout and stderr that go to one terminal whose cursor can be moved."""
    if variable("TERM", os.environ) == "dumb":
        return {}
    found = {
        name: each for name, each in ((STDERR, sys.stderr), (STDOUT, sys.stdout)) if _file_mode(each) and each.isatty()
    }
    if len(found) == 2 and not os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno()):
        del found[STDOUT]
    return found
