"""The tables and docstring sections from which the reference is generated leave nothing out."""

import re
from collections import Counter
from functools import cache

import pytest
from docs.generate import REGION, ROOT, tables
from docs.generate.docstrings import docstrings, sections

LIBRARY = ROOT / "impl/coxless"


@cache
def sources():
    return {
        file: file.read_text(encoding="utf-8") for top in ("impl", "traces") for file in ROOT.glob(f"{top}/**/*.py")
    }


def test_the_environment_page_has_each_variable_that_the_code_names_and_no_other():
    used = {name for source in sources().values() for name in re.findall(r'"(COXLESS_\w+)"', source)}
    listed = tables.flag_variables() + docstrings("Variables", "impl/coxless")
    assert set(re.findall(r"`(COXLESS_\w+)`", listed)) == used


def test_each_module_that_patches_a_rank_says_so_or_its_package_does():
    """`_internal` only offers the means, and `cli` runs in the launcher."""
    described = sections("Patches", LIBRARY)
    patching = [
        file
        for file, source in sources().items()
        if "from coxless._internal.patching import" in source
        and not {"_internal", "cli"} & {*file.relative_to(ROOT).parts}
    ]
    silent = [file for file in patching if file not in described and file.with_name("__init__.py") not in described]
    assert len(patching) > 10
    assert [file.name for file in silent] == ["iterators.py"], "that one replaces only an attribute of coxless"


@pytest.mark.parametrize("title", ["Patches", "Format", "Variables"])
def test_each_section_of_a_docstring_is_on_one_page(title):
    pages = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/reference/*.md"))
    requests = [match[3].split() for match in REGION.finditer(pages) if match[2] == "docstrings"]
    shown = [
        file for kind, *paths in requests if kind == title for path in paths for file in sections(title, ROOT / path)
    ]
    assert Counter(shown) == Counter(
        file for top in ("impl", "model", "traces") for file in sections(title, ROOT / top)
    )


def test_a_section_ends_with_its_indentation_and_counts_only_in_the_docstring_of_a_module(tmp_path):
    (tmp_path / "a.py").write_text('"""A.\n\nFormat:\n    One.\n\n    - two\n      lines\n\nOther prose.\n"""\n')
    (tmp_path / "b.py").write_text('"""B."""\nTEXT = """\nFormat:\n    No.\n"""\n')
    assert docstrings("Format", str(tmp_path)) == "One.\n\n- two\n  lines"
    with pytest.raises(ValueError, match="has a section `Format:`"):
        docstrings("Format", str(tmp_path / "b.py"))
