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


def test_the_overhead_spans_the_tracked_scripts_without_the_control(tmp_path, monkeypatch):
    head = "| script | unmodified step, ms | times as long in all |\n|---|---|---|\n"
    (tmp_path / "savepoints.md").write_text(f"{head}| DDP | 50.2 | 1.120 (1.1 to 1.3) |\n| FSDP2 | 200 | 1.020 |\n")
    (tmp_path / "steps.md").write_text(
        f"{head}| DDP, unmodified twice | 1 | 0.950 (0.9 to 1.1) |\n"
        "| DDP | 3 | 0.999 (0.9 to 1.1) |\n"
        "| one rank | 2 | 1.200 (1.1 to 1.3) |\n"
    )
    monkeypatch.setattr(figures, "_RESULTS", tmp_path)
    assert "takes 2 to 12 % longer with steps of 50 to 200 ms," in figures.overhead()
    assert "and 0 to 20 % longer with steps of 2 to 3 ms" in figures.overhead()


def test_the_figures_of_the_protocol_come_each_from_its_own_row_and_column(tmp_path, monkeypatch):
    results = {
        "advance": "| ranks | median, µs | times the raw floor | times the torch elastic barrier |\n|-|-|-|-|\n"
        "| 2 | 100 | 7 | 1.5 (1 to 2) |\n| 9 threads | 4000 | 8 | 0.5 (0 to 1) |\n",
        "advance_torchft": "| ranks | torchft quorum + commit | torchft Manager |\n|-|-|-|\n"
        "| 2 | 3 | 9 |\n| 4 | 5 | 9 |\n",
        "recovery": "| a death, frozen, tiny, by its sockets | 0.010 s |\n"
        "| the survivors' pause, frozen, tiny, by its sockets | 0.250 s (0.2 to 0.3) |\n",
        "network": "| a kill | coxless | 18 |\n| a machine vanishes | torchft, tuned | 1 |\n"
        "| a machine vanishes | coxless | 6 (5 to 7) |\n| a machine vanishes | torchft, defaults | 30 |\n",
    }
    for name, text in results.items():
        (tmp_path / f"{name}.md").write_text(text, encoding="utf-8")
    monkeypatch.setattr(figures, "_RESULTS", tmp_path)
    assert [line.strip("| ").split(" | ")[1:] for line in figures.protocol().splitlines()[2:]] == [
        [
            "0.1 to 4.0 ms with 2 to 9 ranks: 0.50 to 1.50 times torch's elastic barrier",
            "3.0 to 5.0 times as long, with up to 4 ranks",
        ],
        ["0.25 s", "-"],
        ["6.0 s", "30.0 s, or 1.0 s if tuned"],
    ]
    (tmp_path / "network.md").write_text("| a kill | coxless | 18 |\n")
    with pytest.raises(ValueError, match="no row 'a machine vanishes"):
        figures.protocol()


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
