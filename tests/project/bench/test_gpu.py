"""The benchmark for a GPU counts each wait once, and gives its results although one system fails."""

import shutil
import subprocess
import sys

import pytest
from bench.gpu.tables import paired
from bench.gpu.waits import SPAN, waits_in
from bench.publish import column, lacks
from docs.generate import ROOT

LAUNCH, COPY, QUERY, WAIT = "cudaLaunchKernel", "cudaMemcpyAsync", "cudaEventQuery", "cudaStreamSynchronize"


def trace(*names, pause=1000, memory="Pageable"):
    """These calls of one thread. Another polls all the time, and the profiler's own last wait follows the span."""

    def call(name, time, thread):
        return {"cat": "cuda_runtime", "name": name, "ts": time, "tid": thread, "args": {"correlation": time}}

    own = [call(name, pause * at, 1) for at, name in enumerate(names)]
    copies = [each | {"cat": "gpu_memcpy", "name": f"Memcpy DtoH (Device -> {memory})"} for each in own]
    copies = [copy for copy, name in zip(copies, names, strict=True) if name == COPY]
    span = {"cat": "user_annotation", "name": SPAN, "ts": 0, "dur": pause * len(names)}
    watchdog = [call(QUERY, pause * at + 0.5, 2) for at in range(len(names))]
    return [span, *own, *copies, *watchdog, call("cudaDeviceSynchronize", pause * len(names) + 1, 1)]


@pytest.mark.parametrize(
    ("events", "waits"),
    [
        (trace(LAUNCH, LAUNCH, LAUNCH, LAUNCH), {}),
        (trace(LAUNCH, COPY, WAIT, COPY, WAIT), {WAIT: 2}),
        (trace(LAUNCH, COPY, LAUNCH, COPY), {"blocking copy": 2}),
        (trace(LAUNCH, COPY, LAUNCH, memory="Pinned"), {}),
        (trace(LAUNCH, QUERY, QUERY, QUERY, LAUNCH), {"polling": 1}),
        (trace(LAUNCH, QUERY, QUERY, QUERY, WAIT), {WAIT: 1}),
        (trace(LAUNCH, QUERY, QUERY, QUERY, LAUNCH, pause=2), {}),
    ],
)
def test_each_wait_of_the_training_counts_once(events, waits):
    assert waits_in(events) == waits


def test_a_trace_without_kernels_is_not_taken_for_a_step_without_waits():
    with pytest.raises(ValueError, match="no launch"):
        waits_in(trace())


def test_a_cost_in_one_block_of_three_counts_in_the_ratio():
    assert paired([1.0, 2.6, 3.0], [1.0, 2.0, 3.0]).startswith("1.100 (")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_all_parts_give_their_rows_although_torchft_cannot_start(tmp_path):
    options = ["--device=cpu", "--tiny", "--model=lora", "--ranks=1", "--seconds=0.1", "--kills=1", "--interval=4"]
    options += [f"--torchft={shutil.which('false')}", f"--out={tmp_path}"]
    done = subprocess.run([sys.executable, "-m", "bench.gpu", *options], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1 and "have failed: lora-torchft-1, gpt-small-torchft-3. " in done.stderr, done.stderr
    results = {each.stem.removeprefix("gpu-"): each.read_text() for each in tmp_path.glob("*.md")}
    assert not any(map(lacks, results.values()))
    assert len(column(results["host"], "coxless / DDP")) == 2
    assert column(results["steps"], "coxless / plain")[0] > 0 and "| failed |" in results["steps"]
    assert column(results["kill"], "coxless, s")[0] > 0
    assert column(results["checkpoint"], "checkpoint") == [1, 2, 1, 2]
    assert len(column(results["phases"], "until the update")) == 3
    assert "| equal |" in results["large"] and "failed" not in results["large"]
