"""A campaign records a pass only for the commit that has passed, and a change of its inputs is noticed."""

import pytest

from tests.tiers import campaigns
from tests.tiers.campaigns import Campaign, area_of, git, last_passes, main, outdated


@pytest.fixture
def repository(tmp_path, monkeypatch):
    passes, fails = "{python} -S -c pass", "{python} -S -c 1/0"
    own = {
        "proof": Campaign(commands=(passes,), inputs=("*.py",), pins=("z3",)),
        "bad": Campaign(commands=(fails, passes)),
        "edited": Campaign(commands=("touch new.py",)),
    }
    for name, value in {"ROOT": tmp_path, "RECORD": "record.json", "CAMPAIGNS": own}.items():
        monkeypatch.setattr(campaigns, name, value)
    for name, text in {"record.json": "{}", "constraints.txt": "z3==1\nrich==1", "spec.py": "a = 1"}.items():
        (tmp_path / name).write_text(text)
    git("init")
    git("add", ".")
    git("-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--no-gpg-sign", "-m", "first")
    return tmp_path


def test_a_failure_is_not_recorded_and_does_not_stop_the_next_campaign(repository, capsys):
    assert main(["bad", "proof"]) == 1
    assert {area: last["commit"] for area, last in last_passes().items()} == {"proof": git("rev-parse", "HEAD")[:10]}
    assert capsys.readouterr().out.split()[-4:] == ["bad", "FAILED", "proof", "passed"]


def test_a_pass_on_files_that_were_edited_meanwhile_or_before_is_not_recorded(repository):
    assert (main(["edited", "proof"]), last_passes()) == (0, {})


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("spec.py", "a = 2", ["proof"]),
        ("more.py", "", ["proof"]),
        ("constraints.txt", "z3==2\nrich==1", ["proof"]),
        ("constraints.txt", "z3==1\nrich==2", []),
        ("README.md", "", []),
    ],
)
def test_only_a_change_of_its_inputs_outdates_a_pass(repository, name, text, expected):
    assert outdated() == ["proof"]
    main(["proof"])
    (repository / name).write_text(text)
    assert outdated() == expected


def test_a_wrong_area_is_named_before_anything_runs(repository, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["proof", "prof"])
    assert "there is no area 'prof': choose from proof, bad" in capsys.readouterr().err
    assert last_passes() == {}


def test_the_longest_path_decides_the_area():
    files = ("model/spec/test_a.py", "model/proof/test_a.py", "model/test_promela.py", "new/test_a.py")
    assert [area_of(f"tests/{file}::test_it") for file in files] == ["model", "proof", "spin", None]
