"""A real S3 server on loopback, moto's, which can have an outage and hold an upload."""

import io
import logging
import os
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import pytest

KEY, SECRET = "tests-access-key", "tests/secret+key"
_buckets = count()


class S3:
    """The server runs on threads of the test's process. `client`, of boto3, reaches it through every fault."""

    def __init__(self) -> None:
        import boto3
        from moto.server import create_backend_app
        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._moto, self.lock = create_backend_app("s3"), threading.Lock()
        self.server = make_server("127.0.0.1", 0, self._serve, threaded=True)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.endpoint = f"http://127.0.0.1:{self.server.port}"
        self.client = boto3.client(
            "s3", "us-east-1", endpoint_url=self.endpoint, aws_access_key_id="observer", aws_secret_access_key="x"
        )
        self._interceptor = None
        self.bucket = self.url = ""
        self.requests: list[str] = []
        """Such as "PUT /bucket-0/job/file?uploadId=…&partNumber=1"."""
        self._faults: list[tuple[str, int | str, threading.Event, threading.Event]] = []

    def keys(self) -> list[str]:
        """The files below `url`."""
        found = self.client.list_objects_v2(Bucket=self.bucket, Prefix="job/").get("Contents", [])
        return [each["Key"].removeprefix("job/") for each in found]

    def get(self, name: str) -> bytes:
        return self.client.get_object(Bucket=self.bucket, Key=f"job/{name}")["Body"].read()

    def put(self, name: str, data: bytes) -> None:
        self.client.put_object(Bucket=self.bucket, Key=f"job/{name}", Body=data)

    def uploads(self) -> list[str]:
        """The multipart uploads that are begun and not ended."""
        found = self.client.list_multipart_uploads(Bucket=self.bucket).get("Uploads", [])
        return [each["Key"].removeprefix("job/") for each in found]

    @contextmanager
    def outage(self, pattern: str = "", *, how: int | str = 503) -> Iterator[threading.Event]:
        """Requests that match get this HTTP status, or a "reset". The event is set at the first one."""
        fault = (pattern, how, threading.Event(), threading.Event())
        self._faults.append(fault)
        try:
            yield fault[2]
        finally:
            self._faults.remove(fault)
            fault[3].set()

    def hold(self, pattern: str = "^PUT "):
        """Requests that match get no answer within the block. Then they are dropped, without an effect."""
        return self.outage(pattern, how="hold")

    @contextmanager
    def intercepted(self, serve):
        """Within the block, `serve(request, environ, respond, storage)` answers. `storage` is the usual server."""
        self._interceptor = serve
        try:
            yield
        finally:
            self._interceptor = None

    def _serve(self, environ, respond):
        if (serve := self._interceptor) is None:
            body = self._answer(environ, respond)
        else:
            body = serve(f"{environ['REQUEST_METHOD']} {environ['RAW_URI']}", environ, respond, self._answer)
        return [] if environ["REQUEST_METHOD"] == "HEAD" else body  # the client would take it for the next answer

    def _answer(self, environ, respond):
        request = f"{environ['REQUEST_METHOD']} {environ['RAW_URI']}"
        size = int(environ.get("CONTENT_LENGTH") or 0)
        body = environ["wsgi.input"].read(size)
        if len(body) < size:
            raise ConnectionError
        if "=observer/" not in environ.get("HTTP_AUTHORIZATION", ""):
            self.requests.append(request)
            for pattern, how, met, over in list(self._faults):
                if not re.search(pattern, request):
                    continue
                met.set()
                if isinstance(how, int):  # the text has credentials, which must get no further
                    respond(f"{how} Outage", [("Content-Type", "application/xml")])
                    return [f"<Error><Code>{how}</Code><Message>outage for {KEY} {SECRET}</Message></Error>".encode()]
                if how == "hold":
                    over.wait()
                try:
                    environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
                finally:
                    raise ConnectionError
        with self.lock:  # moto is not for several threads
            return list(self._moto(environ | {"wsgi.input": io.BytesIO(body)}, respond))


@pytest.fixture(scope="session")
def s3_server() -> Iterator[S3]:
    with pytest.MonkeyPatch.context() as patch:
        _no_real_account(patch)
        running = S3()
    yield running
    running.server.shutdown()


@pytest.fixture
def s3(s3_server: S3, monkeypatch: pytest.MonkeyPatch) -> S3:
    """The server with a new bucket. The environment leads there, also in the processes that the test starts."""
    _no_real_account(monkeypatch)
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3_server.endpoint)
    s3_server.bucket = f"bucket-{next(_buckets)}"
    s3_server.url = f"s3://{s3_server.bucket}/job"
    s3_server.client.create_bucket(Bucket=s3_server.bucket)
    s3_server.requests.clear()
    return s3_server


def _no_real_account(patch: pytest.MonkeyPatch) -> None:
    for name in [each for each in os.environ if each.startswith(("AWS_", "FSSPEC_"))]:
        patch.delenv(name)
    for name, value in {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_MAX_ATTEMPTS": "1",
        "no_proxy": "127.0.0.1,localhost",
    }.items():
        patch.setenv(name, value)
