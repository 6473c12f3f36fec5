"""Writes the generated parts of the manual, which are committed so that the pages read on a git host.

A page asks for one with two comments, and `python -m docs.generate` fills the lines between them:

    <!-- generated: result savepoints -->
    <!-- end -->

`result NAME` is bench/results/NAME.md, `api NAME ...` the docstrings of dotted names, and `commands` all options.
`gpu`, `protocol`, `overhead`, `summary`, `goodput` and `mutation` are headline figures from those results.
`docstrings TITLE PATH ...` is the section `TITLE:` of the module docstrings in those files or folders.
The other kinds are the functions of tables.py.
"""

import re
from collections.abc import Callable
from pathlib import Path

from docs.generate import tables
from docs.generate.api import api
from docs.generate.commands import commands
from docs.generate.docstrings import docstrings
from docs.generate.figures import goodput, gpu, mutation, overhead, protocol, summary

ROOT = Path(__file__).resolve().parents[2]
REGION = re.compile(r"^(<!-- generated: (\w+)([^>]*)-->\n)(?:(?!<!-- generated).*\n)*?<!-- end -->$", re.MULTILINE)


def result(name: str) -> str:
    return (ROOT / "bench/results" / f"{name}.md").read_text(encoding="utf-8")


WRITERS: dict[str, Callable[..., str]] = {
    "result": result,
    "api": api,
    "commands": commands,
    "docstrings": docstrings,
    "events": tables.events,
    "metrics": tables.metrics,
    "flag_variables": tables.flag_variables,
    "exit_codes": tables.exit_codes,
    "models": tables.models,
    "torchrun_flags": tables.torchrun_flags,
    "schemas": tables.schemas,
    "sizes": tables.sizes,
    "protocol": protocol,
    "gpu": gpu,
    "overhead": overhead,
    "summary": summary,
    "goodput": goodput,
    "mutation": mutation,
}


def pages() -> list[Path]:
    """The pages that have a generated part."""
    candidates = [ROOT / "README.md", ROOT / "bench/README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    return [page for page in candidates if "<!-- generated" in page.read_text(encoding="utf-8")]


def filled(text: str) -> str:
    """A page with its generated parts written anew. Raises ValueError for a marker that is unknown or not closed."""
    if [match[2] in WRITERS for match in REGION.finditer(text)] != [True] * text.count("<!-- generated"):
        raise ValueError(f"each `<!-- generated: KIND -->` needs one of {', '.join(WRITERS)}, and an `<!-- end -->`")
    return REGION.sub(lambda match: f"{match[1]}\n{WRITERS[match[2]](*match[3].split()).strip()}\n\n<!-- end -->", text)
