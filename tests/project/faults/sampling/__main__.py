"""Draws mutants of a part of the library at random, and prints how many the tests kill. It needs root.

The seed and the commit decide the draw. Coverage and verdicts are kept in out/mutants, so an interrupted run goes
on, and a higher --cap tries only the further tests.
"""

import argparse
import difflib
import json
import math
import re
import subprocess
import tomllib
import warnings
from contextlib import closing
from importlib.metadata import version
from itertools import islice
from pathlib import Path

from bench import provenance

from tests.project.faults.sampling.areas import AREAS
from tests.project.faults.sampling.population import Mutant, mutants_of, shuffled
from tests.project.faults.sampling.report import Result, summary
from tests.project.faults.sampling.trials import Trials, cached
from tests.project.tiers.campaigns import ROOT

COMMAND = "python -m tests.project.faults.sampling"


def export(commit, folder):
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(
        ["tar", "-xC", folder], input=subprocess.check_output(["git", "archive", commit], cwd=ROOT), check=True
    )


def verdict_on(mutant, trials, cap, folder):
    """The test that kills a mutant, or None, and whether the cap has left tests out."""
    file, reaching = folder / "verdicts" / mutant.name.replace("/", "."), trials.reaching(mutant)
    tried, failure = cached(file, lambda: ([], None))
    if failure and failure[0] not in trials.tests:  # that test has been left out since
        tried, failure = [], None
    if not failure and (further := [name for name in trials.within(reaching, cap) if name not in tried]):
        tried, failure = tried + further, trials.killer(mutant, further)
        file.write_text(json.dumps((tried, failure)))
    if failure:
        print(f"killed    {mutant.name} by {failure[0]}", flush=True)
        return failure[0], False
    source = trials.sources[mutant.path]
    change = list(difflib.unified_diff(source.splitlines(), mutant.applied(source).splitlines(), n=0))[3:]
    print(f"SURVIVED  {mutant.name} after {len(tried)} of {len(reaching)} tests", *change, sep="\n", flush=True)
    return None, len(tried) < len(reaching)


def verdicts_on(mutants, trials, cap, folder):
    """The verdict on each mutant. A killing test that fails without a mutant too is left out, and others judge."""
    while trials.tests:
        verdicts = {mutant: verdict_on(mutant, trials, cap, folder) for mutant in mutants}
        killers = sorted({killer for killer, _ in verdicts.values() if killer})
        if not (failure := killers and trials.control(killers)):
            return verdicts
        print(f"left out, since it fails without a mutant: {failure[0]}: {failure[1]}", flush=True)
        del trials.tests[failure[0]]
    raise SystemExit("no score, since no test passes without a mutant")


def main():
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--area", choices=list(AREAS), default="launcher", help="see areas.py (launcher)")
    parser.add_argument(
        "--judge",
        choices=("gate", "hypothesis"),
        default="gate",
        help="the gate's tests, or the area's `coxless hypothesis` alone (gate)",
    )
    parser.add_argument("--commit", default="HEAD", help="whose library and tests are used (HEAD)")
    parser.add_argument("--count", type=int, default=200, help="mutants to draw (200)")
    parser.add_argument("--cap", type=float, default=20, help="CPU seconds after which no further test begins (20)")
    parser.add_argument("--out", type=Path, metavar="FOLDER", help="write the score to random_mutants*.md there")
    given = parser.parse_args()
    words = ["git", "rev-parse", "--short=8", "--verify", f"{given.commit}^{{commit}}"]
    if not (commit := subprocess.run(words, cwd=ROOT, capture_output=True, text=True).stdout.strip()):
        parser.error(f"there is no commit {given.commit!r}")
    if given.count < 1 or given.cap <= 0:
        parser.error("--count and --cap must be above 0")
    warnings.simplefilter("ignore", SyntaxWarning)  # of mutants such as `name is ""`
    area, by_gate = AREAS[given.area], given.judge == "gate"
    export(commit, folder := ROOT / "out/mutants" / f"{commit}-{given.area}-{given.judge}")
    with closing(Trials(folder, area.files)) as trials:
        trials.record_coverage(area.suites if by_gate else (area.judge,))
        sources = trials.sources
        every = cached(folder / "mutants.json", lambda: [it for file in sources.items() for it in mutants_of(*file)])
        drawn = islice(shuffled([Mutant(*each) for each in every], sources, given.seed), given.count)
        verdicts = verdicts_on(list(drawn), trials, given.cap if by_gate else math.inf, folder)
    reasons = tomllib.loads(Path(__file__).with_name("equivalent.toml").read_text(encoding="utf-8")).get(commit, {})
    results = [Result(it, bool(killer), capped, reasons.get(it.name, "")) for it, (killer, capped) in verdicts.items()]
    line = f"{COMMAND} --area {given.area} --seed {given.seed} --commit {commit} --count {given.count}"
    line += f" --cap {given.cap:g}" if by_gate else " --judge hypothesis"
    origin = re.sub(r"commit \S+$", f"commit {commit}", provenance(line))
    sample = f"{len(results)} of the {len(every):,} mutants of Cosmic Ray {version('cosmic-ray')}"
    judges = f"{len(trials.tests):,} tests" if by_gate else f"`{area.command}` alone"
    text = "\n".join([f"{origin}.", f"The sample is {sample}, against {judges}.", *summary(results)])
    print(f"\n{text}")
    if given.out is not None:
        given.out.mkdir(parents=True, exist_ok=True)
        name = "-".join(
            each for each in ("random_mutants", given.area, given.judge) if each not in ("launcher", "gate")
        )
        (given.out / f"{name}.md").write_text(f"{text}\n", encoding="utf-8")


if __name__ == "__main__":
    main()
