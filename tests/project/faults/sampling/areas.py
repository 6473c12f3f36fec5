"""The parts of the library that mutants are drawn from, and the tests that judge them."""

from typing import NamedTuple


class Area(NamedTuple):
    files: tuple[str, ...]
    """Patterns below `impl/coxless`."""
    suites: tuple[str, ...]
    """The part of the gate that judges, as patterns below `tests`.

    Tests marked `processes` are left out: they cost much, and load can fail them.
    """
    judge: str = "project/faults/sampling/hypothesis_judge.py"
    """The suite that runs only `command`."""
    command: str = "coxless hypothesis --target tcp --seed 0"


_LAUNCHER = Area(
    (
        *(f"savepoints/launcher/{package}/**/*.py" for package in ("lifecycle", "drivers")),
        "launcher/failover/**/*.py",
        *(
            f"launcher/{module}.py"
            for module in ("wire", "peers", "auth_token", "contacts", "rendezvous", "node", "tenancy")
        ),
        "savepoints/checkpoints/**/*.py",
        *(f"storage/{module}.py" for module in ("files", "flushing", "mounts", "requirements", "ownership", "renewal")),
    ),
    (
        "impl/savepoints/launcher/lifecycle",
        "impl/launcher/failover",
        "impl/savepoints/launcher/drivers",
        "impl/savepoints/launcher/health/test_[!j]*.py",
        "impl/savepoints/launcher/machines/test_[!lo]*.py",
        "impl/launcher/source_snapshot/test_ledger.py",
        "impl/launcher/test_rendezvous.py",
        "impl/savepoints/checkpoints",
        "impl/savepoints/test_decisions.py",
        "impl/cli/test_savepoints.py",
        "traces/simulation/test_launchers.py",
        "traces/simulation/test_savepoints.py",
        "conformance/failover",
    ),
)
_CORE_SUITES = (
    "impl/protocol",
    "impl/runtime",
    "impl/cli/test_[dkt]*.py",
    "impl/cli/test_stragglers.py",
    "impl/hosts/test_crew.py",
    "impl/launcher/test_variables.py",
    "impl/launcher/watch/test_claims.py",
    "impl/metrics/test_metrics.py",
    "impl/training/health/test_[ckl]*.py",
    "conformance/protocol/test_[cfir]*.py",
    "releases/versions/test_mixed_ranks.py",
    "traces/validate/test_recorded_trouble.py",
)
_CREW = ("crew/*", "driver", "fast_path", "housekeeping", "failure_detector")

AREAS = {
    "launcher": _LAUNCHER,
    "core": Area(("protocol/**/*.py", "runtime/**/*.py"), _CORE_SUITES),
    "protocol": Area(("protocol/**/*.py",), _CORE_SUITES),
    "crew": Area(tuple(f"runtime/{module}.py" for module in _CREW), _CORE_SUITES),
    "training": Area(
        ("training/**/*.py", "hosts/*.py"),
        (
            "impl/training",
            "impl/hosts",
            "impl/savepoints/checkpoints",
            "impl/storage",
            "impl/stores/test_blocking_calls.py",
            "releases/test_[efi]*.py",
            "conformance/data_parallel",
            "traces/simulation/generated",
            "traces/simulation/test_[gjr]*.py",
        ),
        "project/faults/sampling/training_judge.py",
        "coxless hypothesis training --target tcp --seed 0",
    ),
}
