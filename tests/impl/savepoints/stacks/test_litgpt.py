"""litgpt's pretraining, and with it Fabric, FSDP1 and litdata. The reference is the same script without coxless."""

import os
import subprocess
import sys

import pytest

from tests.impl.savepoints.stacks import texts
from tests.impl.savepoints.stacks.faulty import check_kill

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

PACKAGES = ("litgpt==0.5.13", "litdata==0.2.78", "jsonargparse==4.41.0", "tifffile==2026.3.3")
WRITE_TOKENS = """
import sys, torch
from litdata.streaming import Cache, TokensLoader
cache = Cache(sys.argv[1], chunk_size=4 * 17, item_loader=TokensLoader())
for number, tokens in enumerate(torch.randint(64, (40, 17), generator=torch.Generator().manual_seed(0))):
    cache[number] = tokens
cache.done()
cache.merge()
"""


def test_its_pretraining_ends_as_without_coxless(installed, tmp_path):
    """An epoch has five updates. The kill comes in the second one, after a validation and litgpt's own checkpoint."""
    variables = {"PYTHONPATH": installed(*PACKAGES), "LITDATA_DISABLE_VERSION_CHECK": "1", **texts.OFFLINE}
    variables |= {"LITDATA_CACHE_DIR": str(tmp_path / "cache"), "DATA": str(tmp_path / "data")}
    (tmp_path / "data").mkdir()
    subprocess.run([sys.executable, "-c", WRITE_TOKENS, variables["DATA"]], env=os.environ | variables, check=True)
    result = check_kill("litgpt_pretrain.py", 2, tmp_path, "kill:1:15", **variables)
    assert "'step_count': 12, 'epoch': 2" in result
