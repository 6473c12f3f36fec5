"""The settings of Sphinx for `make docs`."""

import importlib.metadata
import re
import sys
from pathlib import Path

from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).parent / "pictures"))

project = "coxless"
author = "the authors of coxless"
release = importlib.metadata.version("coxless")

extensions = ["myst_parser", "sphinx_copybutton", "failures"]
myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence", "deflist"]

html_theme = "furo"
html_title = "coxless"
html_static_path = ["_static"]
html_css_files = ["wide-tables.css", "failures.css"]
html_copy_source = False
html_show_copyright = False
copybutton_prompt_text = "$ "


def _list_galleries(app: Sphinx, page: str, source: list[str]) -> None:
    """The page has a comment in place of the directive, which a git host would show as an empty box."""
    source[0] = source[0].replace("<!-- the site lists its galleries here -->", "```{failures}\n```")


def _name_outside_pages(app: Sphinx, page: str, source: list[str]) -> None:
    """Replace each link to a Markdown file in bench/, which is not part of the site, by the file's path."""
    outside = r"\[([^\]]+)\]\((?:\.\./)+(bench/[^)#]+\.md)[^)]*\)"
    source[0] = re.sub(outside, r"\1 (`\2` in the repository)", source[0])


def setup(app: Sphinx) -> None:
    app.connect("source-read", _name_outside_pages)
    app.connect("source-read", _list_galleries)
