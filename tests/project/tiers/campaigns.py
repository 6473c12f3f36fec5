"""Runs the campaigns: `make test-long AREA=models`.

AREA names campaigns, or single parts such as `models/proof`. `.ci/install --campaigns` installs Spin, Chromium, SLURM,
rclone, nscd and Azurite for them.

    processes  fault matrices, poor networks and soaks on real processes, the released programs, bounds on real time
    models     searches and replays at larger bounds, the simulation, fresh seeds, the proof and Spin
    mutation   the gate's tests against each mutant of the catalogue
    platforms  object stores, SLURM, other stacks, torch's CUDA builds, a browser, a newer etcd

`processes/project` needs an idle machine. `platforms/versions` downloads the etcd of Debian 13. `platforms/gpu`
installs a CUDA build of torch, and runs tests/gpu on a stand-in for CUDA. After that, pytest itself runs those tests
with `COXLESS_STAND_IN=.venv/cuda-2.16.0/bin/python`.

A pass of `models/proof` or `models/spin` records the digest of its inputs in digests.json. Commit that file.

Exit code: 0 all have passed, 1 not so, 2 a wrong name.
"""

import argparse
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
RECORD = "tests/project/tiers/digests.json"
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


_SEARCH = f"--seed {{seed}} -o {FAILURES} --seconds"
_SEEDS = (
    *(
        f"{{python}} -m coxless hypothesis {model} {_SEARCH} {seconds} {target}"
        for model, seconds in {"hardened": 40, "savepoints": 15, "mirrors": 15, "failover": 15}.items()
        for target in ("", "--target tcp")
    ),
    *(f"{{python}} -m coxless hypothesis training {_SEARCH} 30 --target {each}" for each in ("tcp", "etcd")),
    "{python} -m coxless_traces.simulation.generated.real --seed {seed} --scripts 2",
    f"{{python}} -m coxless fuzz {_SEARCH} 15",
    "{python} -m coxless_traces.simulation.campaign --seed {seed} --minutes 2 --out out/bench",
)

CAMPAIGNS = {
    "processes": {
        "protocol": Part("impl/protocol/ impl/runtime/ impl/stores/ impl/storage/"),
        "training": Part("impl/training/ impl/hosts/"),
        "network": Part("impl/network/"),
        "launcher": Part("impl/launcher/ impl/savepoints/launcher/ impl/cli/ impl/metrics/"),
        "savepoints": Part("impl/savepoints/ impl/test_dying_threads.py"),
        "tracking": Part("impl/savepoints/rank/ impl/savepoints/inferred_state/ impl/_internal/"),
        "integrations": Part("impl/savepoints/trainers/"),
        "trainers": Part("impl/integrations/"),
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


def recorded():
    """The digests with which the parts that have inputs have last passed."""
    return json.loads((ROOT / RECORD).read_text(encoding="utf-8"))


def outdated():
    """The parts whose inputs have changed since their last pass."""
    return [area for area, part in PARTS.items() if part.inputs and recorded().get(area) != digest_of(part)]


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


def run(area):
    """Run all commands of a part, and return whether they have passed."""
    digest = digest_of(PARTS[area])  # first, so that an edit during the run does not count as checked
    codes = [execute(area, command) for command in commands_of(area, random.randrange(1_000_000))]
    if (passed := not any(codes)) and PARTS[area].inputs:
        (ROOT / RECORD).write_text(json.dumps(recorded() | {area: digest}, indent=2) + "\n", encoding="utf-8")
    return passed


def areas_in(name):
    """The parts of the campaign with this name, or the one part that has it."""
    return [area for area in PARTS if name in (area, area.partition("/")[0])]


def main(arguments=None):
    parser = argparse.ArgumentParser(
        prog="python -m tests.project.tiers.campaigns",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="AREA", help=f"a campaign (all), or one of {', '.join(PARTS)}")
    given = parser.parse_args(arguments)
    if unknown := [name for name in given.names if not areas_in(name)]:
        parser.error(f"there is no area {unknown[0]!r}: choose from {', '.join([*CAMPAIGNS, *PARTS])}")
    chosen = dict.fromkeys(area for name in given.names or CAMPAIGNS for area in areas_in(name))
    lines, code = [], 0
    for area in chosen:
        began, passed = time.monotonic(), run(area)
        lines.append(f"{area:22} {time.monotonic() - began:5.0f} s {'passed' if passed else 'FAILED'}")
        code |= not passed
    print(*lines, sep="\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
