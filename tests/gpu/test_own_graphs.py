"""A CUDA graph that the script has captured itself. Its replay runs no hook, and writes to fixed addresses."""

import re

import pytest

from tests.gpu.jobs import shares_job
from tests.gpu.weights import assert_weights_of_plain_torch


@pytest.mark.real_gpu
@pytest.mark.parametrize(
    ("graph", "captured", "ranks"),
    [("backward", "before", 2), ("backward", "after", 1), ("step", "before", 1), ("step", "after", 2)],
)
def test_a_graph_of_the_script_gives_the_weights_of_plain_torch_or_is_refused_early(gpus, graph, captured, ranks):
    job = gpus.run("own_graph.py", ranks, "--restarts", 0, GRAPH=graph, CAPTURED=captured)
    if job.code == 0:
        assert_weights_of_plain_torch(job, ranks)
    else:
        assert re.search(r"Error: .*CUDA graph", job.log)
        assert all(each["position"] < 3 for each in job.noted("step")) and not job.results


@pytest.fixture(scope="module")
def pooled(machine):
    return machine.at(machine.folder / "graph-pools").run_plain("graph_pools.py")[0]


@shares_job("graph-pools", 15)
def test_the_gradients_of_a_graphed_callable_accumulate(pooled):
    assert pooled["accumulated"] == [[-2 * (0 + 4), -2 * (1 + 5), -2 * (2 + 6), -2 * (3 + 7)]]


@shares_job("graph-pools", 15)
def test_gradients_in_the_memory_of_a_graph_and_a_first_step_without_any_are_refused(pooled):
    assert "call zero_grad() before the loop" in pooled["static"]
    assert pooled["replayed"].startswith("no rank has a gradient. DataParallel cannot average")
