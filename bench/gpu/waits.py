"""Finds the host's waits for the GPU in a trace of torch's profiler.

A wait is a call that synchronizes, a copy into pageable memory, or a loop that polls an event or a stream. A copy or a
loop that ends in a synchronization counts once. Only threads that launch kernels count, so NCCL's watchdog does not.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

Event = Mapping[str, Any]
"""In Chrome's trace format. Times are in microseconds."""
SPAN = "the counted steps"
"""The annotation around the calls that count."""
_POLLS, _POLLING = 3, 200
"""The fewest queries and microseconds of a loop. The allocators also query events, but do not wait for them."""
_WORK = ("Launch", "Memcpy", "Memset", "Synchronize", "Query")


def waits_in(events: Sequence[Event]) -> Counter[str]:
    """How often the host has waited in each way."""
    span = next(each for each in events if each.get("cat") == "user_annotation" and each["name"] == SPAN)
    calls = [each for each in events if each.get("cat") in ("cuda_runtime", "cuda_driver")]
    calls = [each for each in calls if 0 <= each["ts"] - span["ts"] <= span["dur"]]
    calls = sorted((each for each in calls if any(word in each["name"] for word in _WORK)), key=lambda each: each["ts"])
    threads = {each["tid"] for each in calls if "Launch" in each["name"] and "HostFunc" not in each["name"]}
    if not threads:
        raise ValueError("the profiler has recorded no launch of a kernel")
    copies = (each for each in events if each.get("cat") == "gpu_memcpy")
    pageable = {each["args"]["correlation"] for each in copies if "Device -> Pageable" in each["name"]}
    return Counter(
        way for thread in threads for way in _of([call for call in calls if call["tid"] == thread], pageable)
    )


def _of(calls: Iterable[Event], pageable: set[int]) -> Iterator[str]:
    """The waits of one thread."""
    pending = None
    for queries, group in groupby(calls, key=lambda call: "Query" in call["name"]):
        run = list(group)
        if queries:
            if len(run) >= _POLLS and run[-1]["ts"] - run[0]["ts"] >= _POLLING:
                pending = pending or "polling"
            continue
        for call in run:
            if "Synchronize" in call["name"]:
                pending = call["name"]
            if pending:
                yield pending
            blocks = call["name"] == "cudaMemcpy" or call["args"].get("correlation") in pageable
            pending = "blocking copy" if blocks else None
    if pending:
        yield pending
