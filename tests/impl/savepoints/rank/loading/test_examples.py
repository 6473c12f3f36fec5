"""examples/existing: two scripts of well-known shapes, and their ports."""

import ast
import difflib
import re
from functools import partial
from pathlib import Path

import pytest
import torch

from coxless_traces.testkit import kill_at
from tests.impl.savepoints.rank.loading.rank_of_examples import run

EXAMPLES = Path(__file__).parents[5] / "examples/existing"
FILES = {"images": ["checkpoint.pth.tar", "model_best.pth.tar"], "gpt": ["out/ckpt.pt"]}


def scripts(name):
    return str(EXAMPLES / f"{name}.py"), str(EXAMPLES / f"{name}_tracked.py")


def code_of(script):
    """The lines of a script, but for empty ones and the docstring at its top."""
    text = Path(script).read_text()
    return [line for line in text.splitlines()[ast.parse(text).body[0].end_lineno :] if line.strip()]


@pytest.mark.parametrize("name", FILES)
def test_a_port_changes_at_most_six_lines_imports_included(name):
    matcher = difflib.SequenceMatcher(None, *map(code_of, scripts(name)), autojunk=False)
    assert 0 < sum(max(b - a, d - c) for kind, a, b, c, d in matcher.get_opcodes() if kind != "equal") <= 6


def lines_of(output):
    """What a script has logged. A step that is made again may log twice."""
    return list(dict.fromkeys(re.findall(r"^(?:Epoch:| \*|step |iter ).*", output, re.MULTILINE)))


def assert_same_files(name, folder, other):
    for file in FILES[name]:
        one, two = torch.load(folder / file), torch.load(other / file)
        assert one["optimizer"].pop("param_groups") == two["optimizer"].pop("param_groups")
        assert one.pop("scheduler", None) == two.pop("scheduler", None)
        torch.testing.assert_close(one, two, rtol=0, atol=0)


@pytest.fixture
def folders(tmp_path):
    for name in ("original", "port"):
        (tmp_path / name).mkdir()
    return tmp_path / "original", tmp_path / "port"


KILLS = {
    "gpt": (2, [("training@9", 1), ("evaluation@6", 0), ("saving@2", 0), ("training@13", 1)]),
    "images": (3, [("training@3", 2), ("evaluation@2", 1), ("training@4", 0), ("saving@2", 0)]),
}
"""The places count anew in each start, since all ranks restart."""


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("name", KILLS)
def test_a_port_whose_ranks_are_killed_leaves_and_logs_what_the_original_does(name, crew, torchrun, folders):
    (original, port), (ranks, kills) = scripts(name), KILLS[name]
    usual = torchrun(ranks, original, cwd=folders[0])
    faults = [kill_at(f"place.{place}", rank=rank) for place, rank in kills]
    killed = crew(ranks, partial(run, port), *faults, cwd=folders[1])
    assert_same_files(name, *folders)
    assert len(lines_of(usual.output[0])) > 10
    assert lines_of(killed.output[0]) == lines_of(usual.output[0])
