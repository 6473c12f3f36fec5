"""An extension of Sphinx: a gallery of the counterexamples in `traces`, with one generated page for each folder.

The directive `failures` lists these pages.
"""

from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from coxless_model.pictures.scene import scene
from coxless_model.pictures.svg import size, svg
from coxless_model.runs import itf

TRACES = Path(__file__).parents[2] / "traces"
FOLDER = "failures"
"""Where the pages and their pictures are in the site."""
LEGEND = (
    "Open a run to see its picture. Time goes down. Each process has a lane, and so has the store. An arrow is an "
    "operation on the store, and the arrow back is the reply. A box on a lane says what the process knows from then "
    "on. A cross marks what is lost: a process, a message, or the data of the store. The red box has the property "
    "that the step before it breaks."
)


class Gallery(NamedTuple):
    name: str
    folder: str
    title: str
    about: str

    def files(self) -> list[Path]:
        found = sorted((TRACES / self.folder).glob("*.itf.json"))
        if not found:
            raise FileNotFoundError(f"there are no traces in {TRACES / self.folder}")
        return found


GALLERIES = (
    Gallery("naive", ".", "The naive protocol", "Each run shows one flaw of the naive protocol."),
    Gallery("mutants", "mutants", "Without a guard", "In each run one guard of the protocol is missing."),
    Gallery("clause", "clause", "Beyond the store-loss clause", "In each run one part of the clause does not hold."),
    Gallery("stale", "stale", "Stale reads", "In each run the store answers one read with an earlier value."),
)


class Failures(SphinxDirective):
    """A list with a link to each page of the gallery."""

    def run(self) -> list[nodes.Node]:
        above = "../" * self.env.docname.count("/")
        items = "".join(
            f'<li><a href="{above}{FOLDER}/{each.name}.html">{escape(each.title)}</a>: {_marked(each.about)}</li>'
            for each in GALLERIES
        )
        return [nodes.raw(text=f"<ul>{items}</ul>", format="html")]


def _marked(text: str) -> str:
    """HTML for a text with backquotes around code."""
    parts = enumerate(escape(text).split("`"))
    return "".join(f'<code class="literal">{part}</code>' if place % 2 else part for place, part in parts)


def _failure(file: Path, pictures: Path) -> str:
    """Write the picture of a trace, and return its section."""
    name = file.name.removesuffix(".itf.json")
    run = scene(itf.read(file))
    (pictures / f"{name}.svg").write_text(svg(run), encoding="utf-8")
    least, most = size(run)
    return (
        f'<section id="{name.replace("_", "-")}"><h2>{escape(run.title)}</h2>'
        f"<p>{_marked(f'{run.story} {run.remedy}')}</p>"
        f'<details class="failure"><summary>{len(run.steps)} steps of {_marked(f"`{name}`")}</summary>'
        f'<div><a href="{name}.svg"><img src="{name}.svg" loading="lazy" alt="{escape(run.title)}, step by step" '
        f'style="min-width: {least}px; max-width: {most}px"></a></div></details></section>'
    )


def pages(app: Sphinx) -> Iterator[tuple[str, dict[str, Any], str]]:
    """The name, the content and the template of each page."""
    pictures = Path(app.outdir) / FOLDER
    pictures.mkdir(parents=True, exist_ok=True)
    back = '<a href="../index.html#failure-traces">All failure traces</a>'
    for each in GALLERIES:
        runs = "".join(_failure(file, pictures) for file in each.files())
        body = (
            f"<section><h1>{escape(each.title)}</h1><p>{_marked(each.about)} {LEGEND}</p><p>{back}</p>{runs}</section>"
        )
        yield f"{FOLDER}/{each.name}", {"title": each.title, "body": body}, "page.html"


def setup(app: Sphinx) -> dict[str, bool]:
    """Called by Sphinx."""
    app.add_directive("failures", Failures)
    app.connect("html-collect-pages", pages)
    return {"parallel_read_safe": True}
