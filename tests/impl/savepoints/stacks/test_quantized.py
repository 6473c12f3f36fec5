import pytest

from tests.impl.savepoints.stacks.faulty import check_kill_and_stop

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]


def test_the_weights_and_optimizers_of_torchao_and_bitsandbytes_end_as_without_faults(installed, tmp_path):
    variables = {"PYTHONPATH": installed("torchao==0.18.0", "bitsandbytes==0.51.0"), "TORCHDYNAMO_DISABLE": 1}
    assert check_kill_and_stop("quantized.py", 2, tmp_path, "kill:1:4,stop:0:6", **variables).endswith("pages 8")
