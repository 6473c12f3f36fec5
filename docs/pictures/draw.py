"""Draws the pictures of the documentation: `python docs/pictures/draw.py`.

Each picture in the text files of `sources` becomes one SVG file in this folder. The training machine is drawn from the
library's code, and the folder `naive` from the named traces.
"""

import textwrap
from html import escape
from pathlib import Path

import training_machine

from coxless_model.pictures.scene import scene
from coxless_model.pictures.svg import svg
from coxless_model.runs.opening import open_trace
from coxless_model.spec.naive import FLAWS

HERE = Path(__file__).parent
INK, GREY, FILLS = "#1f2933", "#7b8794", {"rank": "#dbeafe", "store": "#fde68a", "other": "#e5e7eb"}
LANE, ROW, MARGIN = 250, 40, 90


def _text(x: float, y: float, words: str, *, size: int = 13, anchor: str = "middle", colour: str = INK) -> str:
    return f'<text x="{x:g}" y="{y:g}" font-size="{size}" text-anchor="{anchor}" fill="{colour}">{escape(words)}</text>'


def _box(x: float, y: float, width: float, height: float, fill: str) -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" rx="5" fill="{fill}" stroke="{GREY}"/>'


def _svg(title: str, width: float, height: float, parts: list[str], *, scale: float = 1) -> str:
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:g} {height:g}" role="img"',
            f'     width="{width * scale:g}" font-family="Helvetica, Arial, sans-serif">',
            f"<title>{escape(title)}</title>",
            f'<rect width="{width:g}" height="{height:g}" fill="#ffffff"/>',
            *parts,
            "</svg>\n",
        ]
    )


def sections(source: str) -> dict[str, tuple[str, list[str]]]:
    """The pictures of a source: name -> (title, lines). A picture begins with '== name: title'."""
    found: dict[str, tuple[str, list[str]]] = {}
    for line in source.splitlines():
        if line.startswith("== "):
            name, _, title = line[3:].partition(": ")
            lines: list[str] = []
            found[name] = (title, lines)
        elif line.strip() and not line.startswith("#"):
            lines.append(line)
    return found


def _arrow(x1: float, x2: float, y: float, words: str) -> list[str]:
    sign = 1 if x2 > x1 else -1
    tip = x2 - 2 * sign
    head = f"{tip:g},{y:g} {tip - 9 * sign:g},{y - 4:g} {tip - 9 * sign:g},{y + 4:g}"
    line = f'<line x1="{x1:g}" y1="{y:g}" x2="{tip:g}" y2="{y:g}" stroke="{INK}"/>'
    # A label over a lane in between would be struck through by it: it gets a white ground.
    centre, width = (x1 + x2) / 2, 6.6 * len(words)
    ground = f'<rect x="{centre - width / 2:g}" y="{y - 18:g}" width="{width:g}" height="15" fill="#ffffff"/>'
    return [line, f'<polygon points="{head}" fill="{INK}"/>', ground, _text(centre, y - 6, words)]


def sequence(title: str, lines: list[str]) -> str:
    """A sequence diagram. Lines: 'lanes: a | b', 'a > b: message', 'a <> b: what both do', 'note a: text'."""
    lanes = [each.strip() for each in lines[0].removeprefix("lanes:").split("|")]
    place = {name: MARGIN + LANE * index for index, name in enumerate(lanes)}
    width, y, parts = 2 * MARGIN + LANE * (len(lanes) - 1), 70.0, []
    for line in lines[1:]:
        left, _, words = line.partition(": ")
        if left.startswith("note "):
            x, wrapped = place[left.removeprefix("note ")], textwrap.wrap(words, 26)
            parts.append(_box(x - 86, y - 14, 172, 17 * len(wrapped) + 8, "#f8fafc"))
            parts += [_text(x, y + 2 + 17 * index, each, size=12) for index, each in enumerate(wrapped)]
            y += 17 * len(wrapped) + 31
        elif " <> " in left:
            first, last = (place[each] for each in left.split(" <> "))
            parts += [
                _box(first - 62, y - 20, last - first + 124, 28, FILLS["rank"]),
                _text((first + last) / 2, y - 1, words),
            ]
            y += ROW + 4
        else:
            start, _, end = left.partition(" > ")
            parts += _arrow(place[start], place[end], y, words)
            y += ROW
    below = []
    for name, x in place.items():
        fill = FILLS["rank" if name.startswith("rank") else "store" if name in ("store", "launcher") else "other"]
        below.append(f'<line x1="{x}" y1="40" x2="{x}" y2="{y - 10:g}" stroke="{GREY}" stroke-dasharray="4 4"/>')
        below += [_box(x - 62, 12, 124, 28, fill), _text(x, 31, name, size=14)]
    return _svg(title, width, y, below + parts)


def run(title: str, lines: list[str]) -> str:
    """What each rank does over time, and below it what they agreed on. runs.txt says what a line means."""
    column, row, left, top = 108, 40, 78, 34  # narrow: on a phone the words are still large enough
    iterations = lines[0].partition(": ")[2].split(" | ")
    ranks = {name: what.split() for name, _, what in (line.partition(": ") for line in lines[1:])}
    width, bottom = left + column * len(iterations) + 6, top + row * len(ranks) + 12
    parts = [
        _text(left - 8, y, words, size=15, anchor="end") for y, words in ((22, "iteration"), (bottom + 20, "agreed"))
    ]
    for index, (name, moments) in enumerate(ranks.items()):
        y = top + row * index
        parts.append(_text(left - 8, y + 21, name, size=15, anchor="end"))
        for place, moment in enumerate(moments):
            x = left + column * place
            if moment == "=":
                parts.append(_box(x + 2, y, column - 4, 32, FILLS["rank"]))
                parts.append(_text(x + column / 2, y + 21, "trains", size=15))
            elif moment == "x":
                parts.append(_box(x + 2, y, 26, 32, FILLS["rank"]))
                parts.append(_text(x + 33, y + 21, "✕ killed", size=16, anchor="start", colour="#b42318"))
            elif moment == "^":
                parts.append(_text(x + column / 2, y + 21, "restarts", size=16, colour="#05603a"))
    for place, iteration in enumerate(iterations):
        x = left + column * place
        members = [name.removeprefix("rank ") for name, moments in ranks.items() if moments[place] in "=x"]
        parts.append(_text(x + column / 2, 22, iteration, size=15))
        parts.append(_box(x + 2, bottom, column - 4, 30, FILLS["store"]))
        parts.append(_text(x + column / 2, bottom + 20, f"ranks {' '.join(members)}", size=14))
    return _svg(title, width, bottom + 38, parts, scale=1.4)


def layers(title: str, lines: list[str]) -> str:
    """Rows of boxes, the highest layer first. Line: 'folder: name | name', with '= text' after a name."""
    parts, y, width = [], 16.0, 760
    last = ""
    for line in lines:
        folder, _, rest = line.partition(": ")
        names = rest.split(" | ")
        if folder != last:
            y += 10 if last else 0
            parts.append(_text(16, y + 14, folder, size=14, anchor="start"))
            y, last = y + 24, folder
        fill = {"impl": FILLS["rank"], "model": "#dcfce7"}.get(folder.split("/")[0], FILLS["other"])
        size = (width - 32 - 8 * (len(names) - 1)) / len(names)
        for index, name in enumerate(names):
            x = 16 + index * (size + 8)
            word, _, about = name.partition(" = ")
            colour = FILLS["store"] if word.startswith(("savepoints", "integrations")) else fill
            parts += [_box(x, y, size, 42, colour), _text(x + size / 2, y + 18, word, size=14)]
            parts.append(_text(x + size / 2, y + 34, about, size=11))
        y += 50
    return _svg(title, width, y + 8, parts)


def pictures() -> dict[str, str]:
    """The text of every picture, by the name of its file."""
    drawn = {
        "training-machine.svg": _svg("The phases and transitions of the training machine", *training_machine.drawing())
    }
    for source, draw in (("runs.txt", run), ("sequences.txt", sequence), ("layers.txt", layers)):
        for name, (title, lines) in sections((HERE / "sources" / source).read_text(encoding="utf-8")).items():
            drawn[f"{name}.svg"] = draw(title, lines)
    return drawn | {f"naive/{each.name}.svg": svg(scene(open_trace(each.name).file)) for each in FLAWS}


if __name__ == "__main__":
    for name, text in pictures().items():
        (HERE / name).write_text(text, encoding="utf-8")
