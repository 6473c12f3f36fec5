"""The fixture `differential`: it passes right scripts, and finds the point and the difference of wrong ones."""

import re
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch

import coxless
from coxless_traces.testkit import CrewFailed
from coxless_traces.testkit.differential.comparison import Comparison
from coxless_traces.testkit.differential.points import Point, chosen, parse
from coxless_traces.testkit.differential.values import Tolerance, differences

pytestmark = pytest.mark.processes

PAGE = Path(__file__).parents[3] / "docs" / "testing.md"
TRAINING = """\
import os, pathlib, coxless, torch
from coxless.training import DataParallel, batch_at
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
with coxless.join_from_env(min_ranks=2) as crew:
    trainer = DataParallel(crew, model, torch.optim.Adam(model.parameters()), checkpoint="saved", every=2)
    count = 0; trainer.local("count")
    for step in trainer.steps(6):
        rows = step.shard(batch_at(step.position, samples=40, batch_size=12))
        model(rows[:, None].expand(-1, 4) / 40).square().mean().backward()
        count += 1
torch.save(model.state_dict(), f"model{crew.rank}.pt")
"""
ALONE = """\
import os, pathlib, sys, time, coxless
restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
coxless.join_from_env().leave()
"""
"""For one rank. What follows begins at line 4."""


@pytest.fixture
def script(tmp_path):
    def write(text):
        (tmp_path / "job.py").write_text(text)
        return tmp_path / "job.py"

    return write


def failure(differential, *arguments, **options):
    with pytest.raises(CrewFailed) as raised:
        differential(*arguments, **options)
    return str(raised.value)


# --- whole jobs


@pytest.mark.long
@pytest.mark.parametrize("kind", ["kill", "error", "sigterm", "kill_all"])
def test_a_right_script_passes_inside_its_loop(differential, script, kind):
    points = ["rank0:job.py:10#4", "rank1:job.py:9#1", "rank1:bucket@4", "rank0:arrive@5"]
    compared = differential(2, script(TRAINING), points=points, kinds=[kind])
    assert compared.tried == tuple(f"{kind} at {point}" for point in points[: 2 if kind == "error" else 4])
    assert compared.loud == compared.missed == ()


@pytest.mark.long
def test_a_counter_in_a_local_variable_is_found(differential, script):
    job = script(TRAINING + "pathlib.Path(f'count{crew.rank}').write_text(str(count))\n")
    told = failure(differential, 2, job, points=["rank1:job.py:7#1", "rank1:job.py:11#4"])
    assert told.splitlines()[:6] == [
        "1 of 2 runs with a fault went wrong",
        "kill at rank1:job.py:11#4: count += 1",
        "    count0, line 1: '7' instead of '6'",  # it has repeated the step
        "    count1, line 1: '3' instead of '6'",
        "To run the first of them again:",
        f"    differential(2, '{job}', points=['rank1:job.py:11#4'], kinds=['kill'])",
    ]


@pytest.mark.long
def test_every_line_from_the_join_on_is_tried_and_a_file_that_depends_on_restarts_is_found(differential, script):
    job = script(ALONE + "print('life', restarts)\npathlib.Path('lives').write_text(str(restarts))\n")
    told = failure(differential, 1, job)
    assert re.findall(r"^kill at rank0:job.py:(.*?):", told, re.MULTILINE) == ["4#1", "5#1"]
    assert told.count("lives, line 1: '1' instead of '0'") == 2
    assert told.count("[rank 0] life 1") == 1, "only the first run shows its output"


@pytest.mark.long
def test_a_script_that_does_not_seed_is_not_deterministic(differential, script):
    told = failure(differential, 1, script("import torch\ntorch.save({'w': torch.rand(3)}, 'w.pt')\n"))
    assert re.match(r"job.py is not deterministic: two undisturbed runs differ in w.pt\['w'\]\[0\]: 0", told)


def test_a_job_that_fails_or_never_joins_is_not_tested(differential, script):
    told = failure(differential, 1, script("raise KeyError('data')"))
    assert told.startswith("the job fails without any fault: rank 0 ended with exit code 1: KeyError: 'data'")
    with (
        pytest.warns(UserWarning, match="only its exit code is tested"),
        pytest.raises(ValueError, match=r"job\.py has no points: they begin where it joins"),
    ):
        differential(1, script("pass"))


@pytest.mark.long
def test_a_loud_failure_passes_only_if_it_is_allowed(differential, script):
    job = script(ALONE + "if restarts: sys.exit(f'life {restarts}')\n")
    point = ["rank0:job.py:4#1"]
    assert "the job fails: rank 0 ended with exit code 1: life 3" in failure(differential, 1, job, points=point)
    with pytest.warns(UserWarning, match="job.py leaves no file and returns nothing, so only its exit code is tested"):
        assert differential(1, job, points=point, allow_failure=True).loud == ("kill at rank0:job.py:4#1",)


@pytest.mark.long
def test_a_point_that_did_not_strike_is_reported(differential, script):
    job = script(ALONE + "pass\n")
    assert "did not strike" in failure(differential, 1, job, points=["rank0:job.py:4#2"], allow_failure=True)
    with pytest.warns(UserWarning, match="not tested, since the race went otherwise: kill at rank0:won@9"):
        compared = differential(1, job, points=["rank0:won@9"])
    assert (compared.tried, compared.missed) == ((), ("kill at rank0:won@9",))


@pytest.mark.long
def test_a_hang_fails_even_if_a_failure_is_allowed(differential, script):
    job = script(ALONE + "time.sleep(100 * restarts)\n")
    options = {"points": ["rank0:job.py:4#1"], "allow_failure": True, "timeout": timedelta(seconds=3)}
    assert "the job hangs: after 3 s rank 0 had not ended" in failure(differential, 1, job, **options)


@pytest.mark.long
def test_kill_all_restarts_every_rank(differential, script):
    job = script(TRAINING + "pathlib.Path(f'life{crew.rank}').write_text(os.environ['TORCHELASTIC_RESTART_COUNT'])\n")
    told = failure(differential, 2, job, points=["rank1:job.py:10#5"], kinds=["kill_all"])
    assert re.findall(r"life(.), line 1: '1' instead of '0'", told) == ["0", "1"]


@pytest.mark.long
def test_the_shards_together_are_all_points_with_events_and_steps(differential, script):
    job = script(TRAINING.replace("min_ranks=2", ""))
    runs = []
    for shard in [(0, 1), (0, 2), (1, 2)]:
        with pytest.MonkeyPatch.context() as patch:  # only the choice is of interest
            patch.setattr(
                "coxless_traces.testkit.differential.runs._try", lambda _, trials, *a, **k: ([], Chosen(trials))
            )
            runs.append(differential(2, job, shard=shard))
    assert sorted(runs[1] + runs[2]) == sorted(runs[0])
    assert {"arrive", "sign", "bucket", "applied", "job.py:7", "job.py:12"} <= {trial.point.site for trial in runs[0]}


class Chosen(list):
    missed = ()


def counts(limit):
    seen = Path("seen")
    with coxless.join_from_env():
        seen.write_text(seen.read_text() + "x" if seen.exists() else "x")
        return {"lives": min(limit, len(seen.read_text()))}


@pytest.mark.long
def test_what_a_function_returns_is_compared(differential):
    told = failure(differential, 1, partial(counts, limit=5), ignore=["seen"], kinds=["error"])
    assert "the result of rank 0['lives']: 2 instead of 1" in told
    assert "differential(1, partial(counts, limit=5), points=['rank0:test_differential.py:" in told
    assert "kinds=['error'], ignore=['seen'])" in told


def test_files_that_a_script_never_closes_are_whole(differential, script):
    opens = "log = open('log', 'w'); log.write(str(restarts))\n"
    assert "log, line 1: '1' instead of '0'" in failure(differential, 1, script(ALONE + opens), points=1)


@pytest.mark.long
def test_a_rank_ends_as_python_does_and_has_a_folder_for_a_rescue(differential, script):
    hooks = """\
import atexit, threading
rescue = pathlib.Path(os.environ["COXLESS_RESCUE"])
print("rescue", rescue.exists(), pathlib.Path.cwd() in rescue.parents, os.environ["COXLESS_MIN_RANKS"])
rescue.mkdir(exist_ok=True)
atexit.register(lambda: print("atexit", type(getattr(sys, "last_value", None)).__name__))
threading._register_atexit(print, "threading")
threading.Timer(0.2, print, ["thread"]).start()
pathlib.Path("lives").write_text(str(restarts))
"""
    told = failure(differential, 1, script(ALONE + hooks), points=["rank0:job.py:11#1"], kinds=["error"])
    said = re.findall(r"\[rank 0\] ((?:rescue|atexit|thread).*)", told)
    assert said[0] == "rescue False False 1"
    assert sorted(said[1:3]) == ["thread", "threading"]
    assert said[3:5] == ["atexit InjectedError", "rescue True False 1"]
    assert said[-1] == "atexit NoneType"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"points": "some"}, "points is 'some': expected 'all', a number"),
        ({"points": 0}, "points is 0"),
        ({"points": []}, r"points is \[\]"),
        ({"points": ["arrive@4"]}, "'arrive@4' is not the name of a point, such as"),
        ({"points": ["rank0:arive@4"]}, "'arive@4' is no point"),
        ({"points": ["rank2:arrive@4"]}, "the ranks are 0 to 1"),
        ({"points": ["rank0:other.py:3#1"]}, "only the lines of job.py are points"),
        ({"kinds": ["freeze"]}, "expected one or more of kill, error, sigterm, kill_all"),
        ({"shard": (2, 2)}, r"shard is \(2, 2\)"),
        ({"min_ranks": 3}, "min_ranks is 3: expected 1 to 2"),
        ({"rtol": -1}, "both have to be 0 or more"),
        ({"timeout": 5}, "timeout is 5: expected a timedelta"),
    ],
)
def test_a_bad_argument_is_refused_before_anything_runs(differential, script, options, message):
    with pytest.raises(ValueError, match=message):
        differential(2, script("raise SystemExit(1)"), **options)


@pytest.mark.long
def test_the_example_of_the_page_runs(pytester):
    section = PAGE.read_text().partition("## Compare with the run without faults")[2]
    code = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    pytester.makepyfile(code)
    (pytester.path / "train.py").write_text(ALONE + "pathlib.Path('model.pt').write_text(sys.argv[2])\n")
    pytester.runpytest_subprocess("-p", "coxless_traces.testkit.plugin").assert_outcomes(passed=4)


# --- the choice of points


def test_the_first_a_middle_and_the_last_pass_are_chosen_and_a_sample_is_spread():
    passed = [Point(rank, site, n) for rank in (0, 1) for n in range(1, 30) for site in ("a.py:1", "bucket", "wake")]
    passed.append(Point(0, "a.py:2", 1))
    assert [parse(str(point)) for point in passed] == passed
    usual = chosen(passed, None, 0)
    first, middle, last = (point.number for point in usual if point[:2] == (1, "bucket"))
    assert 1 == first < middle < last == 29
    assert len(usual) == 13 and usual == chosen(passed, None, 0) == chosen(passed, 99, 0) != chosen(passed, None, 1)
    assert sorted(point.site for point in chosen(passed, 3, 0)) == ["a.py:1", "a.py:2", "bucket"]
    assert chosen(passed, "all", 0) == [point for point in passed if point.site != "wake"]


# --- the comparison

NAN = float("nan")


@pytest.mark.parametrize(
    ("got", "usual", "rtol", "told"),
    [
        ([NAN, torch.tensor([NAN, 1])], [NAN, torch.tensor([-NAN, 1])], 0, []),
        (-0.0, 0.0, 0, ["x: -0.0 instead of 0.0"]),
        (torch.tensor(-0.0), torch.tensor(0.0), 0, ["x: -0.0 instead of 0.0 (1 of 1 elements differ)"]),
        (torch.tensor([1, 2]), torch.tensor([1, 3]), 1, ["x[1]: 2 instead of 3 (1 of 2 elements differ)"]),
        (torch.ones(1), torch.ones(2).half(), 0, ["x: torch.float32 [1] instead of torch.float16 [2]"]),
        ([1.0001, torch.tensor(1.0001)], [1.0, torch.tensor(1.0)], 1e-3, []),
        (1.01, 1.0, 1e-3, ["x: 1.01 instead of 1.0"]),
        ({"a": [1]}, {"a": [1, 2], "b": 0}, 0, ["x['b'] is missing", "x['a']: 1 items instead of 2"]),
        (None, 1, 0, ["x: None instead of 1"]),
        (torch.nn.BatchNorm1d(2), torch.nn.BatchNorm1d(2), 0, []),
    ],
)
def test_values_are_compared_bit_for_bit_or_with_a_tolerance(got, usual, rtol, told):
    assert list(differences("x", got, usual, Tolerance(rtol))) == told


def test_files_are_compared_by_what_a_user_would_keep(tmp_path):
    def folder(name, files):
        for path, content in files.items():
            file = tmp_path / name / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(content) if isinstance(content, str) else torch.save(content, file)
        return tmp_path / name

    last = "saved/position-000000006.pt"
    usual = {"a.log": "1\n2\n", "b.log": "1\n2\n", "half.pt": [1], "gone": "", "tb/events": "1", "saved/best.pt": [1]}
    usual |= {last: {"position": 6, "model": 1, "digest": 1}, "saved/.runs": "a"}
    got = {"a.log": "1\n1\n2\n", "b.log": "1\n", "half.pt": "PK", "more": "", "tb/other": "2", "saved/best.pt": [2]}
    got |= {last: {"position": 6, "model": 2, "digest": 2}, "saved/position-000000003.pt": {}, "saved/.partial-1": ""}
    told = Comparison(ignore=["tb"], logs=["*.log"]).of_folders(folder("got", got), folder("usual", usual))
    assert [line.partition(" (2 bytes")[0] for line in told] == [
        "b.log, line 2 is missing: '2'",
        "gone is missing",
        "half.pt: torch.load cannot read it",
        "more is new",
        "saved/(furthest checkpoint)['model']: 2 instead of 1",
        "saved/best.pt[0]: 2 instead of 1",
    ]
