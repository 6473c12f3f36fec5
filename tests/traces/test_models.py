"""Each command takes the models that the registry names, alike, and refuses the others with a way out."""

import re
import subprocess
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless_model.cli.bounds import JOB_HELP
from coxless_model.failover.state import Term
from coxless_model.narration.values import contrast, plain
from coxless_model.registry.lookup import MODELS, taken_by
from coxless_model.runs.configuration import protocols
from coxless_model.runs.opening import open_trace
from coxless_traces.conformance.drivers import DRIVERS
from tests.model.pictures.test_pictures import near

JOBS = ("savepoints", "mirrors", "failover")
RAW = re.compile(r"[(\[]-?\d+,|[A-Z]\w+\(|frozenset|<class|\bNone\b")
long = pytest.mark.long


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def coxless(line, code=0):
    result = CliRunner().invoke(main, line.split(), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def test_the_registry_has_every_model_and_the_manual_has_the_registry():
    assert set(MODELS) == set(protocols()) and set(DRIVERS) == {"hardened", "moving", "naive", *JOBS}
    assert {term for each in MODELS.values() for term in each.terms.values()} == set(JOB_HELP)
    page = (Path(__file__).parents[2] / "docs/reference/commands.md").read_text(encoding="utf-8")
    for name, model in MODELS.items():
        assert re.search(rf"^\| `{name}`.*\| `{'`, `'.join(model.commands)}` \|$", page, re.MULTILINE), name


@pytest.mark.parametrize("command", [each for each in MODELS["hardened"].commands if each != "check"])
def test_a_command_refuses_other_models_with_one_that_serves(command):
    for name in MODELS.keys() - {each.name for each in taken_by(command)}:
        output = coxless(f"{command} {name} {'-o a.svg' if command == 'picture' else ''}", 2)
        # `prove` has words of its own for the other store protocols.
        assert f"coxless check {name}" in output or (command == "prove" and "is about `hardened`" in output)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("check --stops 1", "name the model mirrors or failover"),
        ("check savepoints --machines 2", "savepoints has no --machines"),
        ("fuzz mirrors --losses 1 --crashes 2", "--losses and --crashes mean the same"),
        ("mutants mirrors:keep_candidat", "did you mean keep_candidate"),
        ("hypothesis mirrors --seconds 0", "x>0"),
        ("check hosts -o run.svg", "names a picture"),
        ("check naive:x", "naive has no mutants"),
        ("hypothesis hosts --target tcp", "leave out --target"),
        ("trace --kind loss", "coxless trace mirrors --kind loss"),
        ("replay failover", "coxless trace failover --kind loss"),
    ],
)
def test_a_mistake_names_the_way_out(line, error):
    assert error in coxless(line, 2)


@pytest.mark.parametrize("flags", ["--machines 1 --losses 1 --stops 2", "--ranks 1 --crashes 1 --leaves 2"])
@pytest.mark.parametrize(("command", "code"), [("check --max-seconds 0", 3), ("fuzz --max-examples 1", 0)])
def test_both_spellings_give_the_same_job(flags, command, code):
    output = coxless(f"{command} mirrors --iterations 1 {flags}", code)
    assert "bounds: 1 machine, 1 iteration\nfaults: at most 1 loss, 2 stops;" in output


@pytest.mark.parametrize("model", [each.name for each in taken_by("hypothesis") if not each.flaws])
def test_hypothesis_shows_its_progress_and_stops_at_its_limit(model, monkeypatch):
    for module in ("coxless_model.hypothesis_machine", "coxless_model.cli.progress"):
        monkeypatch.setattr(f"{module}.time", SimpleNamespace(monotonic=count().__next__))
    output = coxless(f"hypothesis {model} --seconds 10 --max-examples 999 --seed 1")
    examples = 2 * 999 if model in ("hardened", "moving") else 999  # each has two state machines
    assert f"5 s: 0 of about {examples} examples" in output and "came to the limit of 10 s" in output
    assert ("rejoins:" in output) == (model in ("hardened", "moving", "mirrors"))


@pytest.mark.parametrize("command", ["check", "hypothesis --seed 1", "fuzz --seed 1"])
def test_each_search_explains_a_mutant_and_saves_it_under_the_given_name(command):
    output = coxless(f"{command} failover:stay_to_vote --machines 2 --stops 1 -o found.json", 1)
    assert "machine 1 waits for ever" in output and "lacks the guard stay_to_vote" in output
    assert not RAW.search(output) and open_trace("found.json").file.broken == "F4"


@long
def test_the_list_has_the_mutants_of_each_model():
    listed = coxless("mutants --list").split()
    assert all(model.mutant_name(guard) in listed for model in taken_by("mutants") for guard in model.guards())


def test_mutants_of_several_models_are_listed_and_killed_together():
    assert "failover:stay_to_vote" in coxless("mutants --list hosts failover")
    assert "2 of 2 mutants killed" in coxless("mutants hosts:confirm stay-to-vote")


def test_the_verdict_on_a_mutant_of_the_training_machine_names_it():
    assert "training without status.1," in coxless("check training:status.1 --max-states 1", 3)


def test_the_steps_of_a_host_have_words():
    assert "does every rank know the decision? → no" in coxless("check hosts:confirm", 1)


def test_values_in_a_sentence_become_words():
    assert plain("after the machines (0, 1) have") == "after the machines 0 and 1 have"
    assert plain("tick 2 of start 0, not None") == "savepoint 2, not nothing"
    told = contrast("the term", Term(0, (0, 2)), Term(0, ()))
    assert told == "`voters` of the term is 0 and 2 in the library, and empty in the model"


@pytest.mark.parametrize(
    ("model", "kind"),
    [
        pytest.param(name, kind, marks=() if (name, kind) == ("failover", "loss") else long)
        for name in JOBS
        for kind in dict.fromkeys(MODELS[name].fault_kinds().values())
    ],
)
def test_a_random_trace_of_a_job_has_its_fault_and_recovers_on_the_library(model, kind):
    for name in ("a", "b"):
        assert "Warning" not in coxless(f"trace {model} --kind {kind} -o {name}.json")
    first, *_, last = open_trace("a.json").run.states
    assert any(first.shared.budgets) and not any(last.shared.budgets)
    assert Path("a.json").read_bytes() == Path("b.json").read_bytes()
    output = coxless("replay a.json")
    assert "no difference" in output and not RAW.search(output)


@long
@pytest.mark.parametrize(("model", "guard"), [(name, guard) for name in JOBS for guard in MODELS[name].guards()])
def test_each_mutant_of_a_job_fails_within_its_bounds_and_is_drawn_and_replayed_in_words(model, guard):
    coxless(f"trace {model}:{guard} -o run.json")
    assert open_trace("run.json").file.broken == MODELS[model].killers[guard]
    coxless("picture run.json -o run.svg")
    assert not [pair for pair in near(Path("run.svg").read_text(encoding="utf-8")) if pair[0].hides(pair[1])]
    output = coxless("replay run.json")
    assert f"lacks the guard {guard}" in output and "sound model" in output
    assert not RAW.search(output), output


@pytest.mark.parametrize(
    ("line", "way_out"),
    [
        ("mirrors --kind cut --machines 1", "give 2 or more"),
        ("failover --kind link_fault --ranks 1", "give 2 or more"),
        ("mirrors --losses 1", "give --kind loss for each"),
        ("--lost-replies=2", "give --kind lost_reply for each"),
    ],
)
def test_trace_refuses_a_fault_that_it_cannot_make_with_the_way_out(line, way_out):
    assert way_out in coxless(f"trace {line}", 2)


@pytest.mark.long_after_first
@pytest.mark.parametrize(("guard", "effect"), MODELS["hardened"].hidden_effects.items(), ids=lambda each: each[:17])
def test_the_picture_says_what_a_guard_changes_where_the_step_does_not_show_it(guard, effect):
    coxless(f"picture without_{guard} -o run.mmd")
    assert effect in Path("run.mmd").read_text(encoding="utf-8")


@long
@pytest.mark.parametrize("command", ["hypothesis", "fuzz"])
def test_a_search_of_the_model_alone_does_not_import_torch(command):
    line = [sys.executable, "-X", "importtime", "-m", "coxless", command, "mirrors", "--seconds", "0.1"]
    assert not re.search(r"\| +torch$", subprocess.run(line, capture_output=True, text=True, check=True).stderr, re.M)
