"""A model of coxless's protocol, as a state machine in plain Python, with tools to write property tests for it.

    Scenario(ranks=3).advance(to=42).crash(1).restart(1).advance()
    Model(ranks=2, iterations=3, crashes=1, restarts=1, properties=[mine]).run_hypothesis()

- `spec`: what the protocols do, which faults can happen, and which properties must hold.
- `failover`: the election of a new store. `moves`: how the ranks go on in it.
- `savepoints`: the models of the second way to train.
- `checker`: searches the states of any system. It knows no protocol.
- `runs`: reads, writes and generates traces.
- `narration`: describes steps in English.
- `registry`: all models behind one interface.
- `testing`: the Hypothesis state machine, scenarios, and a user's own properties and variants.
- `hypothesis_machine`: the deep random search of any system, which `coxless hypothesis` runs.
- `pictures`: draws traces.
- `explorer`: the model in the browser.
- `cli`: the commands.

Imports neither torch nor coxless. Start with `testing/protocol_machine.py`, and then `spec/hardened.py`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coxless_model.savepoints.testing.job_model import JobModel
    from coxless_model.savepoints.testing.job_scenario import JobScenario
    from coxless_model.savepoints.testing.job_snapshot import JobSnapshot
    from coxless_model.savepoints.testing.job_strategies import job_scenarios
    from coxless_model.testing.counterexamples import CounterexampleError
    from coxless_model.testing.model import Model
    from coxless_model.testing.protocol_machine import ProtocolMachine
    from coxless_model.testing.reach import Reach
    from coxless_model.testing.scenario import Scenario
    from coxless_model.testing.snapshot import Snapshot
    from coxless_model.testing.strategies import scenarios
    from coxless_model.testing.variants import ProtocolStep

__all__ = [
    "CounterexampleError",
    "JobModel",
    "JobScenario",
    "JobSnapshot",
    "Model",
    "ProtocolMachine",
    "ProtocolStep",
    "Reach",
    "Scenario",
    "Snapshot",
    "job_scenarios",
    "scenarios",
]

# Imported at first use, so that the commands start without Hypothesis.
_HOME = {
    "CounterexampleError": "testing.counterexamples",
    "JobModel": "savepoints.testing.job_model",
    "JobScenario": "savepoints.testing.job_scenario",
    "JobSnapshot": "savepoints.testing.job_snapshot",
    "Model": "testing.model",
    "ProtocolMachine": "testing.protocol_machine",
    "ProtocolStep": "testing.variants",
    "Reach": "testing.reach",
    "Scenario": "testing.scenario",
    "Snapshot": "testing.snapshot",
    "job_scenarios": "savepoints.testing.job_strategies",
    "scenarios": "testing.strategies",
}

if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> object:
        if name not in _HOME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}; it exports {', '.join(__all__)}")
        return getattr(import_module(f"{__name__}.{_HOME[name]}"), name)


def __dir__() -> list[str]:
    return [*globals(), *__all__]
