"""A CUDA graph that the script has captured itself. Its replay runs no hook, and writes to fixed addresses."""

import re

import pytest

from tests.gpu.weights import assert_weights_of_plain_torch

pytestmark = pytest.mark.real_gpu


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
