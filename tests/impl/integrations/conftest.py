import json

import pytest

from tests.impl.integrations.jobs import Job

OF_THE_CREW = ("faults", "awaits", "crew", "cold")


@pytest.fixture
def job(request, tmp_path, loopback):
    """A job of the script that the test's module names."""
    return Job(request.module.SCRIPT, tmp_path / "job")


@pytest.fixture(scope="module")
def plain(request, tmp_path_factory):
    """Returns the job of the unmodified Trainer, for the same options."""
    done = {}

    def run(**options):
        options = {name: each for name, each in options.items() if name not in OF_THE_CREW}
        if (key := json.dumps(options)) not in done:
            done[key] = Job(request.module.SCRIPT, tmp_path_factory.mktemp("plain")).run(plain=True, **options)
        return done[key]

    return run
