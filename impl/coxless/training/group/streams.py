"""Streams and events of a device. On the CPU, which has none, each function does nothing."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Any

import torch


def current_stream(device: torch.device) -> Any:
    """Returns this thread's stream on a device, or None if that has no streams."""
    get = None if device.type == "cpu" else getattr(getattr(torch, device.type, None), "current_stream", None)
    return None if get is None else get(device)


@cache
def side_stream(device: torch.device) -> Callable[[], AbstractContextManager[object]]:
    """Returns a function that gives a context in which a second stream of this device is the current one.

    It is always the same stream, since torch's allocator keeps memory for each.
    """
    module = torch.get_device_module(device)
    return nullcontext if device.type == "cpu" else partial(module.stream, module.Stream(device))


def record_events(devices: Iterable[torch.device]) -> Callable[[], None]:
    """Returns a function that waits for the work that is queued on these devices now, and not for later work."""
    events = [stream.record_event() for stream in map(current_stream, set(devices)) if stream is not None]

    def wait() -> None:
        for event in events:
            if not event.query():
                event.synchronize()

    return wait


def sticky_error(device: torch.device) -> RuntimeError | None:
    """Returns the error that has made a device unusable for this process, such as a device-side assert; else None."""
    try:
        if (stream := current_stream(device)) is not None:
            stream.query()
    except RuntimeError as error:
        return error
    return None
