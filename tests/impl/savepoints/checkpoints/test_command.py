"""`coxless run --checkpoint s3://…` with a tracked script."""

import io
import os
import re
import subprocess
import sys

import pytest
import torch

from tests.impl.savepoints.checkpoints.common import assert_same
from tests.impl.savepoints.jobs import SCRIPTS, real_jobs, unmodified
from tests.s3 import KEY, SECRET

pytestmark = [*real_jobs, pytest.mark.long]


def test_a_job_that_has_failed_goes_on_from_the_bucket_to_the_result_of_the_unmodified_script(s3, tmp_path):
    def run(**variables):
        flags = ["--ranks", "2", "--restarts", "0", "--savepoint-every", "3", "--checkpoint", s3.url]
        ended = subprocess.run(
            [sys.executable, "-m", "coxless", "run", *flags, SCRIPTS / "epochs.py"],
            env={**os.environ, "FOLDER": str(tmp_path), "OMP_NUM_THREADS": "1", **variables},
            capture_output=True,
            text=True,
            check=False,
            timeout=200,
        )
        assert not [each for each in (KEY, SECRET) if each in ended.stdout + ended.stderr]
        return ended

    first, second = run(FAULTS="kill:1:8"), run()
    assert (first.returncode, second.returncode) == (1, 0), first.stderr + second.stderr
    assert set(map(int, re.findall(r"step (\d+)", second.stdout))) == set(range(7, 16))
    assert sorted(re.findall("result.*", second.stdout)) == sorted(unmodified("epochs.py", 2).values())
    assert_same(torch.load(io.BytesIO(s3.get("savepoint-000000015/model.pt"))), torch.load(tmp_path / "final.pt"))
