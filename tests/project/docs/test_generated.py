"""The generated parts of the manual are current, and each page reads without Sphinx."""

import re
import subprocess
from collections import Counter

import pytest
from docs.generate import REGION, ROOT, figures, filled, pages

import coxless
from coxless_traces.provenance import commit


@pytest.mark.slow
@pytest.mark.parametrize("page", pages(), ids=lambda page: page.name)
def test_a_generated_part_is_what_its_source_gives(page):
    text = page.read_text(encoding="utf-8")
    if "coxless.integrations" in text:
        for library in ("transformers", "lightning"):
            pytest.importorskip(library, reason=f"{library} is not installed")
    assert text.splitlines() == filled(text).splitlines(), "run python -m docs.generate"


def requested(kind):
    found = (match for page in pages() for match in REGION.finditer(page.read_text(encoding="utf-8")))
    return [word for match in found if match[2] == kind for word in match[3].split()]


def test_every_result_stands_in_the_manual_or_is_linked_from_its_method_once():
    linked = re.findall(r"\]\(results/([\w.-]+)\.md\)", (ROOT / "bench/README.md").read_text(encoding="utf-8"))
    assert Counter(requested("result") + linked) == Counter(path.stem for path in ROOT.glob("bench/results/*.md"))


def test_the_overhead_spans_the_tracked_scripts_without_the_control_and_the_decorator(tmp_path, monkeypatch):
    head = "| script | unmodified step, ms | times as long in all |\n|---|---|---|\n"
    (tmp_path / "savepoints.md").write_text(f"{head}| DDP | 50.2 | 1.120 (1.1 to 1.3) |\n| FSDP2 | 200 | 1.020 |\n")
    (tmp_path / "steps.md").write_text(
        f"{head}| DDP, unmodified twice | 1 | 0.950 (0.9 to 1.1) |\n"
        "| DDP | 3 | 0.999 (0.9 to 1.1) |\n"
        "| DDP, `@coxless.elastic` | 9 | 0.900 (0.8 to 1.0) |\n"
        "| one rank | 2 | 1.200 (1.1 to 1.3) |\n"
    )
    monkeypatch.setattr(figures, "_RESULTS", tmp_path)
    assert "takes 2 to 12 % longer with steps of 50 to 200 ms," in figures.overhead()
    assert "and 0 to 20 % longer with steps of 2 to 3 ms" in figures.overhead()


def test_every_public_name_of_the_package_has_a_section():
    text = "".join(page.read_text(encoding="utf-8") for page in pages())
    sections = re.findall(r"^### `\S+\.(\w+)`$", text, re.MULTILINE)
    assert set(coxless.__all__) - {"__version__"} <= set(sections)


def test_no_page_has_a_directive_that_a_git_host_shows_as_an_empty_box():
    assert [page.name for page in ROOT.glob("docs/*/*.md") if "```{" in page.read_text(encoding="utf-8")] == []


@pytest.mark.parametrize("first", ["<!-- generated: result soak -->\n", "<!-- generated: soak -->\n<!-- end -->\n"])
def test_a_marker_that_is_open_or_unknown_is_refused_and_swallows_no_prose(first):
    with pytest.raises(ValueError, match="needs one of result"):
        filled(f"{first}Prose.\n<!-- generated: result proof -->\n<!-- end -->\n")


def test_a_result_names_its_commit_and_whether_the_code_differed_from_it(tmp_path):
    assert commit(tmp_path) == "unknown"
    script = "git init -q; mkdir a; touch a/b.py c.md; git add .; git -c user.name=a -c user.email=a commit -qm a"
    head = subprocess.check_output(["sh", "-ec", f"{script}; git rev-parse HEAD"], cwd=tmp_path, text=True)[:8]
    (tmp_path / "c.md").write_text("a published result")
    assert commit(tmp_path) == head
    (tmp_path / "a/b.py").write_text("changed = True")
    assert commit(tmp_path) == f"{head}-dirty"
