from datetime import timedelta
from functools import partial

import pytest

pytest.importorskip("lightning", reason="lightning is not installed")

from tests.impl.training.elastic.large_path import as_large
from tests.impl.training.elastic.pytorch_lightning import scripts


@pytest.fixture
def compare(crew, torchrun, tmp_path):
    """Runs a training unmodified under torchrun, and ported with faults. Results and files have to be the same."""

    def run(case, *faults, ported=None, large=False, **options):
        usual, faulty = tmp_path / "usual", tmp_path / "faulty"
        usual.mkdir(exist_ok=True)
        faulty.mkdir(exist_ok=True)
        wanted = torchrun(2, partial(scripts.unmodified, case, **options), cwd=usual, preload=scripts.PRELOAD)
        job = partial(scripts.ported, case, **(ported or {}), **options)
        job = partial(as_large, job) if large else job
        ended = crew(2, job, *faults, cwd=faulty, preload=scripts.PRELOAD, timeout=timedelta(minutes=4))
        scripts.assert_same(ended.results, wanted.results)
        scripts.assert_same(scripts.left_in(faulty), scripts.left_in(usual), "files")
        return ended

    return run
