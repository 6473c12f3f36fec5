"""One connection is cut once, at every point of every request of a short run.

Each point has a run of its own. The run contains joining, founding, a fast path, a failed vote, a leave, a rejoin,
clean-up and heartbeats. Whatever is lost, the ranks must agree and come to the end, and the model must admit the
recording.

The requests are taken from runs without a cut. A usual test run takes a sample of the points for each way to cut;
`COXLESS_CUTS=all` takes all points.
"""

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import coxless
from coxless.stores.server import start_server
from coxless_traces.testkit.proxy import CUTS, Point, Proxy
from coxless_traces.validate.verdict import validate
from tests.impl.runtime.failures.connections.cut_run import assert_agreed, run

pytestmark = [pytest.mark.processes, pytest.mark.timeout(3600)]

ALL = os.environ.get("COXLESS_CUTS") == "all"
AFAR = {"": 0.002, "compare_set global_iteration_counter": 0.02}
"""Seconds by which the requests of rank 1 are delayed. It loses races then, so that runs are alike."""
SAMPLED = 3
"""The number of points of each way that a usual test run takes."""
LOOKS = 3
"""The number of runs without a cut.

Only a request that was sent in all of them must come again. Others depend on the time (one more heartbeat) or on who
won a race.
"""
TRIES = 10
"""The most runs for a point whose request does not come."""


class Behind(NamedTuple):
    proxy: Proxy
    direct: Any
    """A client of the store that does not use the proxy."""
    points: Counter[Point]
    """For each point, the number of uncut runs that had it, in the order of the run."""


@pytest.fixture(scope="module")
def behind() -> Iterator[Behind]:
    with start_server() as server, Proxy(server.address, ranks=2, delays=[{}, AFAR], parse=True) as proxy:
        direct = coxless.connect(server.address)
        points: Counter[Point] = Counter()
        for _ in range(LOOKS):
            proxy.begin()
            assert_agreed(run(proxy, direct))
            points.update(
                Point(each.rank, each.connection, each.name, how) for each, ways in proxy.requests() for how in ways
            )
        yield Behind(proxy, direct, points)


@pytest.mark.long
@pytest.mark.parametrize("how", CUTS)
def test_whatever_is_cut_the_ranks_agree_and_go_on(
    how: str, behind: Behind, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy, direct, seen = behind
    every = [point for point in seen if point.how == how]
    # From the middle of each stretch, so that not every way takes the first request.
    stride = 1 if ALL else max(1, len(every) // SAMPLED)
    points = every[stride // 2 :: stride]
    missed, failures, runs = [], [], 0
    for number, point in enumerate(points):
        for attempt in range(TRIES):
            folder = tmp_path / f"{number}-{attempt}"
            monkeypatch.setenv("COXLESS_TRACE", str(folder))
            proxy.begin(point)
            runs += 1
            try:
                assert_agreed(run(proxy, direct))
                verdict = validate(folder)
                assert verdict.holds, (verdict.why, verdict.text, verdict.unexplained, verdict.flaws, verdict.broken)
            except (AssertionError, coxless.CoxlessError) as error:
                failures.append(f"{point}, {proxy.done()}, {folder}: {type(error).__name__}: {error}")
            if proxy.done():
                break
        else:
            missed.append(point)
    print(
        f"{how}: {len(points)} of {len(every)} points in {runs} runs; {len(failures)} runs failed, "
        f"{len(missed)} points did not come"
    )
    for point in missed:
        print(f"  did not come, in {seen[point]} of {LOOKS} looks: {point}")
    assert failures == []
    assert [point for point in missed if seen[point] == LOOKS] == []
