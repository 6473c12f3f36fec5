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

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_click",
    "sphinx_copybutton",
    "failures",
]
myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence", "deflist"]

# Plain text that is no valid markup is shown as it is. Broken links and anchors are errors.
suppress_warnings = ["docutils"]

# Docstrings are plain text with single backquotes around code.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_preserve_defaults = True

html_theme = "furo"
html_title = "coxless"
html_static_path = ["_static"]
html_css_files = ["wide-tables.css", "failures.css"]
html_copy_source = False
html_show_copyright = False
copybutton_prompt_text = "$ "


def _unlink_included_files(app: Sphinx, page: str, source: list[str]) -> None:
    """A page links to each file that it includes, since a repository's viewer shows no includes. The site does."""
    for file in re.findall(r"^`+\{include\} (\S+)$", source[0], re.MULTILINE):
        source[0] = re.sub(rf"\[([^\]]+)\]\({re.escape(file)}\)", r"\1", source[0])


def setup(app: Sphinx) -> None:
    app.connect("source-read", _unlink_included_files)
