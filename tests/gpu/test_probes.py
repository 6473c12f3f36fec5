"""Single functions of the library, against the checks and the limits of torch's CUDA build."""

import pytest

from tests.gpu.jobs import shares_job

pytestmark = shares_job("probes", 25)


@pytest.fixture(scope="module")
def probed(machine):
    return machine.at(machine.folder / "probes").run_plain("probes.py", STAND_IN_NO_VALUES=1)[0]


def test_no_operator_refuses_a_type_or_a_layout(probed):
    assert probed["refusals"] == []


def test_a_tensor_of_two_billion_elements_is_read_without_a_copy(probed):
    if probed["extra"] is None:
        pytest.skip("it needs 9 GiB on a GPU")
    assert probed["extra"] <= 48


def test_the_seed_of_a_script_does_not_overwrite_a_restored_generator(probed):
    assert probed["generator"] == (7, 12)


@pytest.mark.parametrize("backend", ["nccl", "cuda:nccl", "cpu:gloo,cuda:nccl", None])
def test_under_each_name_of_the_backend_a_broadcast_works_and_the_sampler_sees_a_wait(probed, backend):
    assert probed["groups"][backend] == ("text", True)
