"""Runs the campaigns, and records the commit at which each part has passed: `make test-long AREA=models`.

AREA names campaigns, or single parts such as `models/proof`. `.ci/install --campaigns` installs Spin, Chromium, SLURM,
rclone, nscd and Azurite for them.

    processes  fault matrices, poor networks and soaks on real processes, the released programs, bounds on real time
    models     searches and replays at larger bounds, the simulation, fresh seeds, the proof and Spin
    mutation   the gate's tests against each mutant of the catalogue
    platforms  object stores, SLURM, other stacks, torch's CUDA builds, a browser, a newer etcd

`processes/project` needs an idle machine. `platforms/versions` downloads the etcd of Debian 13. `platforms/gpu`
installs two CUDA builds of torch, and runs tests/gpu on a stand-in for CUDA. After that, pytest itself runs those tests
with `COXLESS_STAND_IN=.venv/cuda-2.16.0/bin/python`.

A pass is recorded in campaigns.json if `git status` shows no other change. Commit that file.

Exit code: 0 all have passed, 1 not so, 2 a wrong name.
"""

import argparse
import datetime
import hashlib
import json
import os
import random
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[3]
RECORD = "tests/project/tiers/campaigns.json"
FAILURES = "out/campaigns"
"""Where the counterexamples of fresh seeds go."""
PYTEST = "{python} -m pytest -n 3 --dist worksteal -r fE --timeout 900"
"""A long test may start a dozen jobs, whose processes share 2 cores with those of two other tests."""
_MODEL = ("model/coxless_model/spec/**/*.py", "model/coxless_model/checker/**/*.py")


class Part(NamedTuple):
    """A part of a campaign, which can be run by itself."""

    paths: str = ""
    """The folders and files below `tests` whose long tests it runs. Where two parts match, the longer path wins."""
    commands: tuple[str, ...] = ()
    """What it runs besides. `{seed}` is new each time."""
    inputs: tuple[str, ...] = ()
    """Patterns of files. The gate fails if these have changed since the last pass."""
    pins: tuple[str, ...] = ()
    """The same for the versions of these packages in constraints.txt."""
    own_runner: bool = False
    """Whether `commands` run the tests of `paths` themselves."""


_SEEDS = (
    f"{{python}} -m coxless hypothesis --seed {{seed}} -o {FAILURES}",
    f"{{python}} -m coxless hypothesis --seed {{seed}} -o {FAILURES} --target tcp",
    *(
        f"{{python}} -m coxless hypothesis {model} --seed {{seed}} -o {FAILURES} {options}"
        for model in ("savepoints", "mirrors", "failover")
        for options in ("--max-examples 100", "--max-examples 25 --target tcp")
    ),
    *(
        f"{{python}} -m coxless hypothesis training --seed {{seed}} -o {FAILURES} --target {each}"
        for each in ("tcp", "etcd")
    ),
    "{python} -m coxless_traces.simulation.generated.sharded --seed {seed}",
    f"{{python}} -m coxless fuzz --seed {{seed}} -o {FAILURES} --seconds 30",
    "{python} -m coxless_traces.simulation.campaign --seed {seed} --minutes 5 --out out/bench",
)

CAMPAIGNS = {
    "processes": {
        "protocol": Part("impl/protocol/ impl/runtime/ impl/stores/ impl/storage/"),
        "training": Part("impl/training/ impl/hosts/"),
        "network": Part("impl/network/"),
        "launcher": Part("impl/launcher/ impl/savepoints/launcher/ impl/cli/ impl/metrics/"),
        "savepoints": Part("impl/savepoints/"),
        "tracking": Part(
            "impl/savepoints/rank/ impl/savepoints/inferred_state/ impl/savepoints/decorator/ impl/_internal/"
        ),
        "integrations": Part("impl/savepoints/trainers/"),
        "releases": Part("releases/"),
        "project": Part("project/ fuzz/", ("{python} -m pytest -r fE --timing",)),
    },
    "models": {
        "conformance": Part("model/ conformance/"),
        "bounds": Part("conformance/data_parallel/test_full_bounds.py"),
        "traces": Part("traces/"),
        "seeds": Part(commands=_SEEDS),
        "proof": Part(
            "model/proof/ model/cli/test_prove.py",
            inputs=(
                *_MODEL,
                "model/coxless_model/proof/**/*.py",
                "model/coxless_model/cli/prove.py",
                "tests/model/proof/**/*.py",
            ),
            pins=("z3-solver", "cvc5"),
        ),
        "spin": Part("model/test_promela.py", inputs=(*_MODEL, "model/promela/*.p*", "tests/model/test_promela.py")),
    },
    "mutation": {"catalogue": Part("project/faults/", ("{python} -m tests.project.faults --out out/bench",))},
    "platforms": {
        "storage": Part("impl/savepoints/checkpoints/storage/"),
        "clusters": Part("impl/launcher/cluster/ impl/cli/doctor/test_several_hosts.py"),
        "stacks": Part("impl/savepoints/stacks/ impl/savepoints/adapters/"),
        "gpu": Part("gpu/", ("{python} -m tests.gpu --stand-in",), own_runner=True),
        "pages": Part("pages/"),
        "versions": Part("project/tiers/", (f".ci/with-newer-etcd {PYTEST} tests/impl/stores/etcd",)),
    },
}
PARTS = {f"{campaign}/{name}": part for campaign, parts in CAMPAIGNS.items() for name, part in parts.items()}
"""Each part by its area, such as "models/proof"."""


def area_of(nodeid):
    """The part in whose folders a test lies, or None."""
    paths = {path: area for area, part in PARTS.items() for path in part.paths.split()}
    return paths.get(max((path for path in paths if nodeid.startswith(f"tests/{path}")), key=len, default=None))


def digest_of(part):
    """A hash of the names and contents of its inputs."""
    pinned = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    contents = [line for line in pinned if line.partition("==")[0] in part.pins]
    for pattern in part.inputs:
        files = sorted(ROOT.glob(pattern))
        assert files, f"no file matches {pattern}: follow the move in CAMPAIGNS"
        contents += [(file.relative_to(ROOT).as_posix(), file.read_text(encoding="utf-8")) for file in files]
    return hashlib.sha256(json.dumps(contents).encode()).hexdigest()[:16]


def last_passes():
    return json.loads((ROOT / RECORD).read_text(encoding="utf-8"))


def outdated():
    """The parts whose inputs have changed since their last pass."""
    passes = last_passes()
    watched = {area: part for area, part in PARTS.items() if part.inputs}
    return [area for area, part in watched.items() if passes.get(area, {}).get("inputs") != digest_of(part)]


def git(*words):
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True).stdout.strip()


def clean_commit():
    """The commit that is checked out; "" if the files differ from it."""
    return "" if git("status", "--porcelain", "--", f":!{RECORD}") else git("rev-parse", "--short=10", "HEAD")


def commands_of(area, seed):
    part = PARTS[area]
    paths = " ".join(f"tests/{path}" for path in part.paths.split())
    lines = list(part.commands)
    if paths and not part.own_runner:
        lines.insert(0, f"{PYTEST} --tier long --area {area} {paths}")
    return [[word.format(python=sys.executable, seed=seed) for word in shlex.split(line)] for line in lines]


def execute(area, command):
    print(f"== {area}: {shlex.join(command)}", flush=True)
    # With CI=true a missing program fails its tests. Skipped, they would count as a pass.
    return subprocess.run(command, cwd=ROOT, env=os.environ | {"CI": "true"}).returncode


def record(area, entry, commit):
    if not commit or commit != clean_commit():
        print(f"{area} has passed, but not on the files of one commit. To record it, commit them and run it again.")
        return
    (ROOT / RECORD).write_text(json.dumps(last_passes() | {area: entry}, indent=2) + "\n", encoding="utf-8")


def run(area):
    """Run all commands of a part, record a pass, and return whether it was one."""
    commit, began = clean_commit(), time.monotonic()
    if not commit:
        print(f"== {area}: `git status` shows changes, so a pass will not be recorded", flush=True)
    codes = [execute(area, command) for command in commands_of(area, random.randrange(1_000_000))]
    if any(codes):
        return False
    entry = {"commit": commit, "date": str(datetime.date.today()), "seconds": round(time.monotonic() - began)}
    if PARTS[area].inputs:
        entry["inputs"] = digest_of(PARTS[area])
    record(area, entry, commit)
    return True


def areas_in(name):
    """The parts of the campaign with this name, or the one part that has it."""
    return [area for area in PARTS if name in (area, area.partition("/")[0])]


def listing():
    """A line for each part, with its last pass."""
    passes, changed = last_passes(), outdated()
    for area in PARTS:
        if (last := passes.get(area)) is None:
            yield f"{area:22} no pass is recorded"
            continue
        behind = git("rev-list", "--count", f"{last['commit']}..HEAD") or "?"
        notes = f", in {last['seconds']} s" + ", and its inputs have changed" * (area in changed)
        yield f"{area:22} passed on {last['date']} at {last['commit']}, {behind} commits ago{notes}"


def main(arguments=None):
    parser = argparse.ArgumentParser(
        prog="python -m tests.project.tiers.campaigns",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="AREA", help=f"of {', '.join(CAMPAIGNS)} (all), or a part")
    parser.add_argument("--list", action="store_true", help="print the last pass of each part, and run nothing")
    given = parser.parse_args(arguments)
    if unknown := [name for name in given.names if not areas_in(name)]:
        parser.error(f"there is no area {unknown[0]!r}: choose from {', '.join([*CAMPAIGNS, *PARTS])}")
    if given.list:
        print(*listing(), sep="\n")
        return 0
    chosen = dict.fromkeys(area for name in given.names or CAMPAIGNS for area in areas_in(name))
    passed = {area: run(area) for area in chosen}
    print(*(f"{area:22} {'passed' if good else 'FAILED'}" for area, good in passed.items()), sep="\n")
    return 0 if all(passed.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
