"""Tries mutants on a copy of one commit, with those tests of the gate that reach them."""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from importlib.util import cache_from_source
from pathlib import Path

from coxless.launcher.torch_environment import LOGS
from tests.project.faults.sampling import sandbox
from tests.project.faults.sampling.population import function_around, sources_in
from tests.project.faults.sampling.probes import Probes

_FIRST_BATCH = 0.3
"""CPU seconds. Most mutants fail one of their first tests, so the files of the others are collected only later."""
_OVERHEAD = 0.01


def cached(file, compute):
    if not file.exists():
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps(compute()))
    return json.loads(file.read_text())


def _files_of(names):
    return sorted({name.partition("::")[0] for name in names})


class Trials:
    """A copy of the project, with a sandbox in it."""

    def __init__(self, folder, patterns):
        self._folder, self._library = folder, folder / "impl/coxless"
        self.sources = sources_in(self._library, patterns)
        self.probes, self.tests, self._collected = Probes(self.sources), {}, False
        (folder / sandbox.HITS).write_bytes(bytes(len(self.probes.nodes)))
        search = os.pathsep.join(str(folder / each) for each in ("", "impl", "model", "traces"))
        self._server = subprocess.Popen(
            [sys.executable, "-P", sandbox.__file__],
            cwd=folder,
            env=os.environ | LOGS | {"PYTHONPATH": search, "OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def close(self):
        self._server.communicate()

    def _write(self, path, source):
        (self._library / path).write_text(source, encoding="utf-8")
        Path(cache_from_source(str(self._library / path))).unlink(missing_ok=True)

    @contextmanager
    def _changed(self, sources):
        try:
            for path, source in sources.items():
                self._write(path, source)
            yield
        finally:
            for path in sources:
                self._write(path, self.sources[path])

    def _ask(self, **request):
        print(json.dumps(request), file=self._server.stdin, flush=True)
        return json.loads(self._server.stdout.readline())

    def _run(self, paths, limits, swap=None):
        passed = self._ask(paths=paths, limits=limits, swap=swap)
        events = map(json.loads, (self._folder / sandbox.EVENTS).read_text().splitlines())
        return passed, {event["test"]: event for event in events}

    def _output(self):
        return (self._folder / sandbox.OUTPUT).read_text(errors="replace")[-2000:]

    def _cover(self, paths):
        _, events = self._run(paths, {})
        if not events:
            raise RuntimeError(f"the tests in {paths} did not run:\n{self._output()}")
        return events

    def record_coverage(self, suites):
        """Run the tests without a mutant. Those that fail will not judge."""
        hits = self._folder / sandbox.HITS
        with self._changed({path: self.probes.instrumented(path, hits) for path in self.sources}):
            for suite in suites:
                if paths := sorted(map(str, self._folder.glob(f"tests/{suite}"))):
                    file = self._folder / "coverage" / suite.replace("/", ".")
                    for name, event in cached(file, lambda paths=paths: self._cover(paths)).items():
                        if event["error"]:
                            print(f"left out, since it fails without a mutant: {name}: {event['error']}", flush=True)
                        else:
                            self.tests[name] = event | {"hits": set(event["hits"])}

    def _cost(self, name):
        return max(self.tests[name]["cpu"], 0) + _OVERHEAD

    def reaching(self, mutant):
        """The tests that reach a mutant. Those come first that are cheap, and run rarely tested code near it."""
        wanted, own = self.probes.before(mutant), set(self.probes.of_file[mutant.path])
        hits = {name: test["hits"] & (own | wanted) for name, test in self.tests.items() if test["hits"] & wanted}
        weights = {
            probe: 1 / count / (1 if probe in wanted else 1 + abs(self.probes.nodes[probe].lineno - mutant.line))
            for probe, count in Counter(probe for each in hits.values() for probe in each).items()
        }
        return sorted(hits, key=lambda name: self._cost(name) / sum(map(weights.get, hits[name])))

    def within(self, names, seconds):
        """Those of the tests that begin within so much CPU time."""
        chosen = []
        for name in names:
            if seconds > 0:
                chosen.append(name)
            seconds -= self._cost(name)
        return chosen

    def failure(self, names, swap=None):
        """The first of the tests that fails or hangs, and its error. None if all pass."""
        limits = {name: 5 + 3 * max(self.tests[name]["wall"], self._cost(name)) for name in names}
        passed, events = self._run(_files_of(names), limits, swap)
        if passed:
            return None
        if not events:  # an import has failed
            return names[0], self._output()
        return next(((name, event["error"]) for name, event in events.items() if event["error"]), None)

    def _collect(self):
        if not self._collected:
            self._collected = self._ask(collect=_files_of(self.tests))
            assert self._collected, "the tests could not be collected"

    def control(self, names):
        """The same in both ways to run a mutant: a test may fail only in a fork of the collected ones."""
        self._collect()
        return self.failure(names, ("", 0)) or self.failure(names)

    def killer(self, mutant, names):
        """`failure` with the mutant in the library."""
        line = function_around(self.sources[mutant.path], mutant.line, mutant.column)
        swap = line and (str(self._library / mutant.path), line)
        if swap:
            self._collect()
        first = names if swap else self.within(names, _FIRST_BATCH)
        with self._changed({mutant.path: mutant.applied(self.sources[mutant.path])}):
            for batch in (first, names[len(first) :]):
                if batch and (failure := self.failure(batch, swap)):
                    return failure
        return None
