"""Uploads and downloads over several connections, since object storage limits the rate of each.

The clients of fsspec do that only for whole local files or buffers, without deadlines or cancellation.

A launcher uploads 8 parts of 16 MiB to S3 at once, and downloads 8 ranges at once from S3 or GCS. Uploads to other
storage use one connection.
"""

import io
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Any

from coxless.storage import activity

STREAMS = 8
"""Requests in flight. Each holds at most one part in memory."""
PART = 16 << 20
"""The bytes of one request. S3 takes 10,000 parts for a file."""
_FIRST_PIECE = 1 << 20
_PIECE_TIME, _POLL, _DRAIN = 2.0, 0.2, 1.0
"""In seconds: the target time of a downloaded piece, the poll interval, and the wait for cancelled requests."""


class Threads(ThreadPoolExecutor):
    """An executor with a daemon thread for each call. A pool would refuse work at exit, when a last upload may run."""

    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Start `work` at once on a new thread, and return its future."""
        future: Future[Any] = Future()

        def run() -> None:
            try:
                future.set_result(work(*args, **kwargs))
            except Exception as error:  # noqa: BLE001  (the caller gets it)
                future.set_exception(error)

        future.set_running_or_notify_cancel()
        try:
            threading.Thread(target=run, name="coxless-objects", daemon=True).start()
        except RuntimeError:  # the interpreter ends
            run()
        return future


def download(fetch: Callable[[int, int], bytes], start: int, end: int, *, parallel: bool) -> Iterator[bytes]:
    """Yield the bytes from `start` to `end` in order, and fetch the next pieces meanwhile.

    A request shows no progress, so pieces are only as large as the measured rate moves in a few seconds.
    """

    def timed(first: int, last: int) -> tuple[bytes, float]:
        began = time.monotonic()
        return fetch(first, last), time.monotonic() - began

    pending: deque[Future[tuple[bytes, float]]] = deque()
    streams = STREAMS if parallel else 1
    size, largest = _FIRST_PIECE, min(PART, (end - start) // (4 * streams))  # so that the streams end together
    while pending or start < end:
        while start < end and len(pending) < streams:
            pending.append(Threads().submit(timed, start, min(start + size, end)))
            start += size
        piece, seconds = pending.popleft().result()
        size = max(_FIRST_PIECE, min(largest, int(len(piece) * _PIECE_TIME / max(seconds, 1e-6))))
        activity.moved()
        yield piece


class Body:
    """The payload of an upload request. Unlike a stream, it can be read again when s3fs retries the request."""

    def __init__(self, data: bytes, cancelled: threading.Event) -> None:
        self._data, self.cancelled = data, cancelled
        self._streams: list[io.BytesIO] = []
        self.read_at = 0.0
        """When the client last read from it, on time.monotonic()."""

    def open(self) -> io.BytesIO:
        """Return a new stream of the whole payload, for one attempt."""
        self._streams.append(_BodyStream(self._data, self))
        return self._streams[-1]

    def close(self) -> None:
        """Free the memory, which the client's reference cycles would keep."""
        del self._data
        while self._streams:
            self._streams.pop().close()


class _BodyStream(io.BytesIO):
    def __init__(self, data: bytes, body: Body) -> None:
        super().__init__(data)
        self._body = body

    def read(self, size: int | None = -1, /) -> bytes:
        if self._body.cancelled.is_set():
            raise ValueError("the upload is cancelled")  # the clients retry an OSError
        self._body.read_at = time.monotonic()
        return super().read(size)


def mend_retries(fs: Any) -> None:
    """Make the retries of an `S3FileSystem` send a whole `Body`, and cover a throttled HEAD."""
    get_s3 = fs.get_s3

    def with_stream(params: dict[str, Any], **_: object) -> dict[str, Any] | None:
        return params | {"Body": body.open()} if isinstance(body := params.get("Body"), Body) else None

    def name_throttling(parsed: dict[str, Any], **_: object) -> None:
        if parsed.get("Error", {}).get("Code") == "503":  # the answer has no body that could say it
            parsed["Error"]["Code"] = "SlowDown"

    async def get_client(*arguments: Any, **named: Any) -> Any:
        client = await get_s3(*arguments, **named)
        client.meta.events.register("provide-client-params.s3", with_stream, unique_id="coxless-body")
        for method in ("HeadObject", "HeadBucket"):
            client.meta.events.register(f"after-call.s3.{method}", name_throttling, unique_id=f"coxless-{method}")
        return client

    fs.get_s3 = get_client


class Window:
    """Limits the parallel requests of files that one thread uploads together. If one request fails, all files do."""

    def __init__(self, progress: Callable[[], None] = lambda: None) -> None:
        """Start empty. `progress` is called during a wait if bytes have moved; an exception from it ends the wait."""
        self.uploads: list[Upload] = []
        self._progress, self._cancelled = progress, threading.Event()
        self._running: dict[Future[Any], Body] = {}

    def send(self, request: Callable[[Body], Any], data: bytes) -> Future[Any]:
        """Start `request` with `data` on a thread, once fewer than `STREAMS` requests are in flight."""
        self._wait(STREAMS - 1)
        body = Body(data, self._cancelled)
        self._running[future := Threads().submit(request, body)] = body
        return future

    def finish(self) -> None:
        """Send the last part of each file, and wait for all requests."""
        while self.uploads:
            self.uploads.pop(0).send_rest()
        self._wait(0)

    def cancel(self) -> None:
        """End the requests, and wait a moment: S3 may keep a part that arrives after its upload was aborted."""
        if not self._cancelled.is_set():
            self._cancelled.set()
            wait(self._running, _DRAIN)

    def _wait(self, most: int) -> None:
        while len(self._running) > most:
            since = time.monotonic()
            done = wait(self._running, _POLL, FIRST_COMPLETED).done
            for each in done:
                each.result()
                self._running.pop(each).close()
            if done or any(each.read_at >= since for each in self._running.values()):
                self._progress()


class Upload:
    """A multipart upload to S3, with the methods of an fsspec file. Its parts have one size, as R2 demands."""

    def __init__(self, request: Callable[..., Any], window: Window) -> None:
        """Send nothing yet. `request` calls a method of the S3 API for this object."""
        self._request, self._window = request, window
        self._unsent, self._size = io.BytesIO(), 0
        self._id: str | None = None
        self._parts: list[Future[Any]] = []
        window.uploads.append(self)

    def write(self, data: bytes) -> None:
        """Append bytes. This waits while the window is full."""
        view = memoryview(data)
        while view:
            view = view[self._unsent.write(view[: PART - self._unsent.tell()]) :]
            if self._unsent.tell() == PART:
                self._id = self._id or self._request("create_multipart_upload")["UploadId"]
                self._send_part()
        self._size += len(data)

    def send_rest(self) -> None:
        """Start the request for the remaining bytes: the last part, or the whole of a small object."""
        if self._id is None:
            self._send("put_object")
        elif self._unsent.tell():
            self._send_part()

    def close(self) -> None:
        """Wait for all transfers of the `Window`, and complete this upload. None of its files may be written later."""
        self._window.finish()
        if self._id is not None:
            parts = [
                {"PartNumber": number} | {key: answer[key] for key in ("ETag", "ChecksumSHA256") if key in answer}
                for number, answer in enumerate((each.result() for each in self._parts), 1)
            ]
            activity.moved(self._size)
            self._request("complete_multipart_upload", UploadId=self._id, MultipartUpload={"Parts": parts})

    def discard(self) -> None:
        """Abort the upload, which frees the parts that were sent."""
        self._window.cancel()
        if self._id is not None:
            self._request("abort_multipart_upload", UploadId=self._id)

    def tell(self) -> int:
        """The bytes written so far."""
        return self._size

    def readable(self) -> bool:
        """Return False: an upload is write-only."""
        return False

    def _send_part(self) -> None:
        self._parts.append(self._send("upload_part", UploadId=self._id, PartNumber=len(self._parts) + 1))

    def _send(self, method: str, **arguments: object) -> Future[Any]:
        data, self._unsent = self._unsent.getvalue(), io.BytesIO()
        return self._window.send(lambda body: self._request(method, Body=body, **arguments), data)
