"""A seed gives the same runs on any host under any load, and a failure that it finds fails again in a replay."""

import itertools
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial

import pytest
from click.testing import CliRunner
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from coxless.launcher.failover import paxos
from coxless.launcher.wire import Wire
from coxless.savepoints import machine
from coxless.savepoints.launcher.drivers import memory
from coxless.savepoints.launcher.drivers.archiver import Archiver
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.lifecycle import commits
from coxless_model import JobScenario, hypothesis_machine
from coxless_model.failover.system import Failover
from coxless_model.savepoints.machine.system import Savepoints
from coxless_model.testing.run import Run
from coxless_traces.cli.hypothesis_command import hypothesis
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.failover.lockstep import FailoverLockstep
from coxless_traces.conformance.job_runs import covering_runs, replayed
from coxless_traces.conformance.targets import target
from coxless_traces.savepoints.conformance.mirrors.lockstep import JobLockstep
from tests.traces.simulation.mutants import Mutant

pytestmark = pytest.mark.slow


def overload(monkeypatch):
    """No memory is free, an hour passes between two looks at the clock, and the first answer and load come late."""

    def late_once(function):
        delays = [0.25]  # longer than a waiting thread takes to look at the clock

        def call(*arguments):
            if delays:
                time.sleep(delays.pop())
            return function(*arguments)

        return call

    monkeypatch.setattr(time, "monotonic", partial(next, itertools.count(time.monotonic(), 3600.0)))
    monkeypatch.setattr(memory, "room", lambda: 0)
    monkeypatch.setattr(Wire, "_answered", late_once(Wire._answered))
    monkeypatch.setattr(Archiver, "load", late_once(Archiver.load))


def test_each_launcher_gets_the_same_events_on_an_overloaded_host(monkeypatch):
    job = JobScenario(3).savepoint().checkpoint().savepoint().begin_checkpoint().savepoint().savepoint()
    steps, dispatch = job.lose(1).lose(2).recover().finish()._run.trace.steps, Driver.dispatch

    def events():
        seen = {}

        def noted(driver, event):
            seen.setdefault(driver.job.ranks, []).append((type(event), driver.clock()))
            return dispatch(driver, event)

        monkeypatch.setattr(Driver, "dispatch", noted)
        with target("hash") as store:
            assert replayed(JobLockstep(3, store), steps) == ""
        return seen

    idle = events()
    overload(monkeypatch)
    assert events() == idle and len(idle) == 3


def test_the_voters_elect_on_an_overloaded_host(monkeypatch):
    runs = covering_runs(Failover(2, 1, Failover().budgets._replace(link_faults=0, leaves=1)))
    run = next(each for each in runs if any((action.name, action.result) == ("prepare", 0) for _, action, _ in each))
    overload(monkeypatch)
    assert replayed(FailoverLockstep(), run) == ""


def test_the_constants_in_other_modules_do_not_change_the_runs_of_a_seed(monkeypatch, tmp_path):
    def runs(seed, constants):
        monkeypatch.setattr(providers, "_get_local_constants", partial(providers.Constants, bytes=constants))
        providers.CONSTANTS_CACHE.cache.clear()
        made, system, profile = [], Savepoints(), settings(hypothesis_machine.CI, max_examples=4)
        hypothesis_machine.check(
            system, profile, tmp_path, seed=seed, new_run=lambda: made.append(Run(system)) or made[-1]
        )
        return [each.actions for each in made]

    assert runs(1, {b"RIFF"}) == runs(1, set()) != runs(2, set())


def test_even_the_first_example_has_faults_and_differs_between_seeds(tmp_path):
    profile = settings(hypothesis_machine.CI, max_examples=1)
    one, other = (hypothesis_machine.check(Savepoints(), profile, tmp_path, seed=seed) for seed in (1, 2))
    assert one.taken != other.taken and one.faults.total()


PLANTED = {
    "failover": Mutant(paxos.answer, "acceptor._replace(promised=request.ballot)", "acceptor", None),
    "mirrors": Mutant(commits.mirror_of, "current is None", "True", None),
    "savepoints": Mutant(machine.free_slot, "each != ledger.committed.slot", "True", None),
}


@pytest.mark.long_after_first
@pytest.mark.parametrize("model", PLANTED)
def test_a_saved_failure_fails_again_at_its_last_step_until_the_bug_is_gone(model, tmp_path):
    with PLANTED[model].applied():
        found = CliRunner().invoke(
            hypothesis, [model, "--target", "hash", "--ranks", "2", "--seed", "1", "-o", str(tmp_path)]
        )
        (trace,) = map(str, tmp_path.iterdir())
        again = CliRunner().invoke(replay, [trace, "--target", "hash"])
    steps = re.search(r"differs from the model after (\d+) steps", found.output)[1]
    assert (found.exit_code, again.exit_code) == (1, 1) and f"step {steps}," in again.output, again.output
    assert CliRunner().invoke(replay, [trace, "--target", "hash"]).exit_code == 0


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", ["hardened", *PLANTED])
def test_a_search_prints_the_same_with_another_hash_seed_while_it_is_suspended_again_and_again(model, tmp_path):
    def output(hash_seed, pause):
        line = [sys.executable, "-m", "coxless", "hypothesis", model, "--target=tcp", "--seed=303", "--max-examples=2"]
        variables = os.environ | {"PYTHONHASHSEED": hash_seed}
        with subprocess.Popen(line, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True) as search:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    return search.communicate(timeout=2)[0], search.returncode
                search.send_signal(signal.SIGSTOP)
                try:
                    time.sleep(pause)
                finally:
                    search.send_signal(signal.SIGCONT)

    assert output("1", pause=3.5) == (output("2", pause=0)[0], 0)
