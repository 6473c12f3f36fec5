"""A part of a campaign records the inputs with which it has passed, and a change of them is noticed."""

import pytest

from tests.project.tiers import campaigns
from tests.project.tiers.campaigns import Part, area_of, main, outdated, recorded


@pytest.fixture
def repository(tmp_path, monkeypatch):
    passes, fails = "{python} -S -c pass", "{python} -S -c 1/0"
    own = {
        "models/bad": Part(commands=(fails, passes), inputs=("*.txt",)),
        "models/proof": Part(commands=(passes,), inputs=("*.py",), pins=("z3",)),
        "other/edited": Part(commands=("touch new.md",), inputs=("*.md",)),
    }
    for name, value in {"ROOT": tmp_path, "RECORD": "record.json", "PARTS": own}.items():
        monkeypatch.setattr(campaigns, name, value)
    for name, text in {
        "record.json": "{}",
        "constraints.txt": "z3==1\nrich==1",
        "spec.py": "a = 1",
        "a.md": "",
    }.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def test_a_campaign_runs_each_of_its_parts_and_records_those_that_pass(repository, capsys):
    assert main(["models"]) == 1
    assert list(recorded()) == ["models/proof"]
    summary = [line.split() for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [(words[0], words[-1]) for words in summary] == [("models/bad", "FAILED"), ("models/proof", "passed")]


def test_a_pass_on_files_that_were_edited_meanwhile_does_not_count(repository):
    assert main(["other/edited"]) == 0 and "other/edited" in outdated()


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("spec.py", "a = 2", True),
        ("more.py", "", True),
        ("constraints.txt", "z3==2\nrich==1", True),
        ("constraints.txt", "z3==1\nrich==2", False),
        ("README.md", "", False),
    ],
)
def test_only_a_change_of_its_inputs_outdates_a_pass(repository, name, text, expected):
    assert "models/proof" in outdated()
    main(["models/proof"])
    (repository / name).write_text(text)
    assert ("models/proof" in outdated()) == expected


def test_a_wrong_area_is_named_before_anything_runs(repository, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["models/proof", "prof"])
    assert (
        "there is no area 'prof': choose from processes, models, mutation, platforms, models/bad"
        in capsys.readouterr().err
    )
    assert recorded() == {}


def test_the_longest_path_decides_the_area():
    files = ("model/spec/test_a.py", "model/proof/test_a.py", "model/test_promela.py", "new/test_a.py")
    areas = [area_of(f"tests/{file}::test_it") for file in files]
    assert areas == ["models/conformance", "models/proof", "models/spin", None]
