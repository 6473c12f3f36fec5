"""A scene as SVG text. It needs nothing besides, follows the light or dark theme, and fits a phone.

Every text has room of its own: beside an arrow it stays between two lanes, and it is broken into lines that fit there.
Many lanes move closer, so that all fit a screen. Then a text begins at its lane, and covers the lanes that it crosses.
"""

from collections.abc import Iterable
from html import escape
from typing import NamedTuple

from coxless_model.narration.lanes import AGAIN
from coxless_model.narration.words import explained
from coxless_model.pictures.scene import Scene, Step

GAP, EDGE = 168, 36
"""Between two lanes, and beside the outer ones."""
ROOMY = 6
"""So many gaps have their full width. More of them share the width of these."""
SIZE, LINE = 11.5, 14
DOT = 9
REMINDER, CROWDED_REMINDER = 20, 8
"""After so many steps the names of the lanes stand there again: on every screen, where lanes are many."""

STYLE = """
text { font-family: Helvetica, Arial, "Liberation Sans", sans-serif; font-size: 11.5px; fill: #1f2933 }
.ground { fill: #ffffff }
.lane { stroke: #9aa5b1; stroke-width: 1.5 }
.gone { stroke: #9aa5b1; stroke-dasharray: 1 6 }
.line { stroke: #1f2933 }
.tip { fill: #1f2933 }
.lost { stroke: #b54708; stroke-width: 2; fill: none }
.dot { fill: #52606d }
.number { font-size: 10px; fill: #ffffff }
.name { font-size: 13px; font-weight: bold }
.rank { fill: #dbeafe }
.store { fill: #fde68a }
.news { fill: #eef2f6 }
.fault { fill: #b54708 }
.broken { fill: #fee4e2; stroke: #b42318 }
.wrong { fill: #b42318; font-weight: bold }
.bad { fill: #b42318 }
.head { font-weight: bold }
.cause { fill: #f4ebff; stroke: #6941c6 }
.why { fill: #6941c6; font-weight: bold }
.cut { stroke: #b54708; stroke-width: 1.5; stroke-dasharray: 5 4 }
.held { fill: #ecfdf3; stroke: #75b798 }
@media (prefers-color-scheme: dark) {
text { fill: #e4e7eb }
.ground { fill: #15191e }
.lane, .gone { stroke: #7b8794 }
.line { stroke: #e4e7eb }
.tip { fill: #e4e7eb }
.lost { stroke: #fdb022 }
.dot { fill: #cbd2d9 }
.number { fill: #15191e }
.rank { fill: #1e3a5f }
.store { fill: #5c4813 }
.news { fill: #252c34 }
.fault { fill: #fdb022 }
.broken { fill: #3b1512; stroke: #f97066 }
.wrong { fill: #fda29b }
.bad { fill: #f97066 }
.cause { fill: #271b45; stroke: #b692f6 }
.why { fill: #d6bbfb }
.cut { stroke: #fdb022 }
.held { fill: #0f2a1d; stroke: #3c7a5a }
}
""".strip()

HALO = """
.over { paint-order: stroke; stroke: #ffffff; stroke-width: 5px; stroke-linejoin: round }
@media (prefers-color-scheme: dark) { .over { stroke: #15191e } }
""".rstrip()

NARROW, WIDE = frozenset("ijl.,:;'|!ft()[]r -I"), frozenset("mwMW@+=<>")


def width(words: str, size: float = SIZE) -> float:
    """About how wide a text is, rather too much than too little: nobody knows the fonts of the reader."""
    hundredths = sum(35 if each in NARROW else 88 if each in WIDE else 73 if each.isupper() else 60 for each in words)
    return hundredths * size / 100


def wrapped(words: str, room: float) -> list[str]:
    """The text in lines that fit into the room."""
    lines: list[str] = []
    # The calls of a scenario are one word.
    for word in (
        part for each in words.split() for part in (each.replace(").", ") .") if width(each) > room else each).split()
    ):
        if lines and width(f"{lines[-1]} {word}") <= room:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return lines


def text(x: float, y: float, words: str, style: str = "", anchor: str = "middle") -> str:
    styled = f' class="{style}"' if style else ""
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}"{styled}>{escape(words, quote=False)}</text>'


def texts(x: float, y: float, lines: Iterable[str], style: str = "", anchor: str = "middle") -> list[str]:
    return [text(x, y + LINE * number, each, style, anchor) for number, each in enumerate(lines)]


def box(x: float, y: float, across: float, height: float, style: str) -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{across:g}" height="{height:g}" rx="4" class="{style}"/>'


def line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<line x1="{x1:g}" y1="{y1:g}" x2="{x2:g}" y2="{y2:g}" class="{style}"/>'


def badge(x: float, y: float, number: int, style: str) -> list[str]:
    """The number of a step on its lane."""
    half = _half(number)
    shape = f'<circle cx="{x:g}" cy="{y:g}" r="{DOT}" class="{style}"/>'
    if half > DOT:
        shape = (
            f'<rect x="{x - half:g}" y="{y - DOT:g}" width="{2 * half}" height="{2 * DOT}" rx="{DOT}" class="{style}"/>'
        )
    return [shape, text(x, y + 3.5, str(number), "number")]


def _half(number: int) -> int:
    """Half the width of the badge: a circle has room for two digits."""
    return DOT + 4 * max(0, len(str(number)) - 2)


def cross(x: float, y: float, reach: float = 6) -> str:
    ends = (x - reach, y - reach, x + reach, y + reach, x - reach, y + reach, x + reach, y - reach)
    return '<path d="M{:g} {:g}L{:g} {:g}M{:g} {:g}L{:g} {:g}" class="lost"/>'.format(*ends)


def arrow(start: float, end: float, y: float, *, arrives: bool) -> list[str]:
    """A message. One that is lost ends in a cross on half of its way."""
    sign = 1 if end > start else -1
    if not arrives:
        middle = (start + end) / 2
        return [line(start, y, middle, y, "line"), cross(middle, y, 4.5)]
    tip = f"{end:g},{y:g} {end - 8 * sign:g},{y - 3.5:g} {end - 8 * sign:g},{y + 3.5:g}"
    return [line(start, y, end - 6 * sign, y, "line"), f'<polygon points="{tip}" class="tip"/>']


class _Drawn(NamedTuple):
    """A part of the picture, and the place below it."""

    parts: list[str]
    bottom: float


def size(scene: Scene) -> tuple[int, int]:
    """The least and the greatest width (px) at which the picture reads well."""
    across = _Frame(scene).width
    return round(0.85 * across), round(1.4 * across)


def _name_width(name: str) -> float:
    return width(name, 13.5) + 14


class _Frame:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.gap = gap = min(max(GAP, scene.room + 32), GAP * ROOMY // max(1, len(scene.lanes) - 1))
        self.crowded = gap < GAP
        self.x = [EDGE + gap * number for number in range(len(scene.lanes))]
        self.width = self.x[-1] + EDGE
        # An outer name is moved inwards, by up to half of its width.
        self.rows = 1 + int(1.25 * max(map(_name_width, scene.lanes)) / gap)
        """The names of lanes that are close take turns in so many rows."""

    def inwards(self, lane: int) -> int:
        """1 if the text of a lane stands to its right, -1 if to its left: towards the store."""
        return 1 if lane < self.scene.store or lane == 0 else -1

    def step(self, number: int, step: Step, y: float) -> _Drawn:
        """The texts of the operation above its arrow, and those of the reply below."""
        x, sign = self.x[step.lane], self.inwards(step.lane)
        half = _half(number)
        middle, room, anchor, over = x + sign * (self.gap + half) / 2, self.gap - half - 14, "middle", ""
        if self.crowded:
            middle, room, anchor, over = x + sign * (half + 8), 2 * GAP, "start" if sign > 0 else "end", " over"
        parts: list[str] = []
        messages = step.sent or step.answered
        above = wrapped(step.said, room) if step.sent or not step.answered else []
        parts += texts(middle, y + 10, above, (("" if messages or step.usual else "fault") + over).strip(), anchor)
        y += LINE * len(above)
        if not messages:
            dot = y - LINE * len(above) / 2
            y += 2
        else:
            store, own = self.x[self.scene.store] - 2 * sign, x + sign * (half + 2)
            y += 4 if step.arrives else 7  # a cross needs room
            dot = y
            if step.sent:
                parts += arrow(own, store, y, arrives=step.arrives)
            if step.answered:
                y += 8 if step.sent else 0
                dot += 4 if step.sent else 0
                parts += arrow(store, own, y, arrives=step.returns)
            y += 3
        lost = not step.arrives or not step.returns
        for words, style in ((step.reply, "fault" if lost else ""), (step.fault, "fault")):
            lines = wrapped(words, room)
            parts += texts(middle, y + 11, lines, (style + over).strip(), anchor)
            y += LINE * len(lines)
        if step.ends and not messages:
            parts.append(cross(x, dot))
            parts.append(text(x - sign * (half + 9), dot + 4, str(number), over.strip()))
        else:
            bad = self.scene.broken is not None and self.scene.broken.after == number
            is_cause = self.scene.cause is not None and self.scene.cause.step == number
            parts += badge(x, dot, number, "why" if is_cause else "bad" if bad else "dot")
        y = max(y, dot + DOT)
        if step.news:
            known = self.news(step.lane, step.news, y + 7)
            parts += known.parts
            y = known.bottom
        return _Drawn(parts, y + 11)

    def news(self, lane: int, news: tuple[str, ...], y: float) -> _Drawn:
        """What the process knows now, in a box on its lane."""
        outer = lane in (0, len(self.x) - 1)
        lines = [each for words in news for each in wrapped(words, GAP + 4)]
        across = max(width(each) for each in lines) + 12
        across = max(across, 2 * EDGE - 8) if outer else across
        left = self.centred(lane, across)
        height = LINE * len(lines) + 6
        return _Drawn([box(left, y, across, height, "news"), *texts(left + across / 2, y + 14, lines)], y + height)

    def cuts(self, links: Iterable[tuple[int, int]], y: float) -> _Drawn:
        """A broken line between the two lanes of each link."""
        parts = []
        for one, other in map(sorted, links):
            left, right, middle = self.x[one], self.x[other], (self.x[one] + self.x[one + 1]) / 2
            parts += [line(left, y + 4, middle - 14, y + 4, "cut"), line(middle + 14, y + 4, right, y + 4, "cut")]
            parts += [text(middle, y + 8, "cut", "fault"), cross(left, y + 4, 3.5), cross(right, y + 4, 3.5)]
            y += LINE + 2
        return _Drawn(parts, y + 4 if parts else y)

    def holdings(self, holds: tuple[tuple[str, ...], ...], y: float) -> _Drawn:
        """A row of boxes with what each lane holds."""
        across = (self.width - 4) // len(holds)
        cells = [[each for words in held for each in wrapped(words, across - 10)] for held in holds]
        height, parts = LINE * (max(map(len, cells)) + 1) + 6, []
        for lane, lines in enumerate(cells):
            middle = 2 + across * (lane + 0.5)
            if lines:
                parts.append(box(4 + across * lane, y, across - 4, height, "held"))
                parts += [text(middle, y + 14, self.scene.lanes[lane], "head"), *texts(middle, y + 14 + LINE, lines)]
        return _Drawn(parts, y + height + 10)

    def centred(self, lane: int, across: float) -> float:
        """Where a box on a lane begins, within the picture."""
        return min(max(self.x[lane] - across / 2, 4), self.width - 4 - across)

    def names(self, top: float) -> _Drawn:
        """The name of each lane."""
        parts = []
        for lane, name in enumerate(self.scene.lanes):
            across, y = _name_width(name), top + 28 * (lane % self.rows)
            left, style = self.centred(lane, across), "store" if lane == self.scene.store else "rank"
            parts += [box(left, y, across, 24, style), text(left + across / 2, y + 16.5, name, "name")]
        return _Drawn(parts, top + 28 * self.rows - 4)

    def banner(self, words: str, more: str, y: float, style: str, head_style: str) -> _Drawn:
        """A box across the whole picture."""
        room = self.width - 24
        head, rest = wrapped(words, room * 0.84), wrapped(more, room)  # the head is bold
        height = LINE * (len(head) + len(rest)) + 10
        parts = [box(4, y, self.width - 8, height, style), *texts(12, y + 16, head, head_style, "start")]
        return _Drawn([*parts, *texts(12, y + 16 + LINE * len(head), rest, anchor="start")], y + height + 12)


def svg(scene: Scene, *, heading: bool = False) -> str:
    """The picture as a file. With `heading` it also says what goes wrong, for a reader who has nothing else."""
    frame = _Frame(scene)
    head = _heading(scene, frame) if heading else _Drawn([], 0)
    if scene.missing:
        lacks, _, does = scene.missing.partition(". ")
        banner = frame.banner(f"{lacks}.", does, head.bottom + 4, "cause", "why")
        head = _Drawn([*head.parts, *banner.parts], banner.bottom - 10)
    names = frame.names(head.bottom + 10)
    steps = _steps(scene, frame, head.bottom + 34, names.bottom)
    parts, y = [*head.parts, *steps.parts, *names.parts], steps.bottom
    shown = (step for number, step in enumerate(scene.steps, start=1) if not scene.fold_of(number))
    said = (text for step in shown for text in (step.said, step.reply, *step.news))
    for sentence in explained(said):
        lines = wrapped(sentence, frame.width - 24)
        parts += texts(12, y + 10, lines, anchor="start")
        y += LINE * len(lines) + 3
    return _file(scene, frame, y + 6, parts)


def _heading(scene: Scene, frame: _Frame) -> _Drawn:
    title = wrapped(scene.title, (frame.width - 24) * 0.8)  # it is bold, and larger
    parts = [text(12, 22 + 17 * row, each, "name", "start") for row, each in enumerate(title)]
    y = 11.0 + 17 * len(title)
    for sentences in filter(None, (scene.story, scene.remedy)):
        lines = wrapped(sentences, frame.width - 24)
        parts += texts(12, y + 12, lines, anchor="start")
        y += LINE * len(lines) + 4
    return _Drawn(parts, y + 4)


def _steps(scene: Scene, frame: _Frame, top: float, below: float) -> _Drawn:
    """The lanes from `top` on, with everything that happens on them `below` their names."""
    parts: list[str] = []
    lines: list[str] = []
    names: list[str] = []
    alive = {lane: top for lane, name in enumerate(scene.lanes) if not name.endswith(AGAIN)}
    y = bottom = below + 18
    every, spare = (CROWDED_REMINDER, 0) if frame.crowded else (REMINDER, 4)
    last, count = len(scene.steps) - sum(each.last - each.first + 1 for each in scene.folds) - spare, 0
    for number, step in enumerate(scene.steps, start=1):
        if (fold := scene.fold_of(number)) is None:
            if scene.loop is not None and number == scene.loop + 1:
                again = frame.banner("From here on, the same happens again and again:", "", y, "news", "head")
                parts, y = [*parts, *again.parts], again.bottom
            if (count := count + 1) % every == 1 < count <= last:
                reminder = frame.names(y)
                names, y = [*names, *reminder.parts], reminder.bottom + 12
            drawn = frame.step(number, step, y)
        else:
            drawn = frame.banner("", fold.words, y, "news", "head") if number == fold.first else _Drawn([], y)
        parts += drawn.parts
        x, now = frame.x[step.lane], y + 12
        if step.ends and step.lane in alive:
            lines.append(line(x, alive.pop(step.lane), x, now, "lane"))
        if step.begins:
            alive[step.lane] = now
        alive |= {lane: now for lane in step.starts if lane not in alive}
        if fold is not None:
            y = bottom = drawn.bottom
            continue
        links = frame.cuts(scene.cuts_after(number), drawn.bottom)
        remarks = _remarks(scene, frame, number, bottom := links.bottom)
        parts += [*links.parts, *remarks.parts]
        y = remarks.bottom
    gone = [line(x, top, x, bottom - 6, "gone") for x in frame.x]
    lines += [line(frame.x[lane], since, frame.x[lane], bottom - 6, "lane") for lane, since in alive.items()]
    return _Drawn([*gone, *lines, *names, *parts], y)


def _remarks(scene: Scene, frame: _Frame, number: int, y: float) -> _Drawn:
    """The boxes below a step: who holds what, why the step is wrong, and what it breaks."""
    drawn, cause, broken = [_Drawn([], y)], scene.cause, scene.broken
    if (holds := scene.steps[number - 1].holds) and scene.is_turning_point(number):
        drawn.append(frame.holdings(holds, y))
    if cause is not None and cause.step == number:
        drawn.append(frame.banner(cause.what, cause.instead, drawn[-1].bottom, "cause", "why"))
    if broken is not None and broken.after == number:
        drawn.append(frame.banner(f"{broken.words()}.", broken.meaning, drawn[-1].bottom, "broken", "wrong"))
    return _Drawn([part for each in drawn for part in each.parts], drawn[-1].bottom)


def _file(scene: Scene, frame: _Frame, height: float, parts: list[str]) -> str:
    across = frame.width
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {across:g} {height:g}" width="{across:g}"'
            f' height="{height:g}" role="img">',
            f"<title>{escape(scene.title, quote=False)}</title>",
            f"<desc>{escape(scene.story, quote=False)}</desc>",
            f"<style>{STYLE}{HALO * frame.crowded}</style>",
            f'<rect width="{across:g}" height="{height:g}" class="ground"/>',
            *parts,
            "</svg>\n",
        )
    )
