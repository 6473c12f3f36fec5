"""The faults of object storage. They happen in the server, so the retries of botocore and s3fs run."""

import asyncio
import io
import re
import socket
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import ClassVar

from coxless.storage import transfers
from coxless.storage.objects import locate

_PART = 10_000
_REFUSALS = {
    "throttling": (503, "SlowDown"),
    "too many requests": (429, "TooManyRequests"),  # how GCS throttles
    "expired credentials": (400, "ExpiredToken"),
    "an error within a 200": (200, "InternalError"),
}


class Bucket:
    faults: ClassVar = {
        "throttling": "",
        "too many requests": "PUT",
        "expired credentials": "",
        "an error within a 200": "PUT|POST",
        "a reset within a body": "PUT|GET",
        "a lost reply": "PUT|POST|DELETE",
        "a short object": "PUT .*(savepoint-|frozen/|position-)",
        "a stale listing": "GET .*list-type",
    }
    """Each with the requests that it can hit."""

    def __init__(self, s3, monkeypatch):
        from moto.core import DEFAULT_ACCOUNT_ID
        from moto.s3.models import s3_backends

        self.place, self._s3, self._stale = locate(s3.url), s3, f"stale-{s3.bucket}"
        self._backend = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]
        s3.client.create_bucket(Bucket=self._stale)
        monkeypatch.delenv("AWS_MAX_ATTEMPTS")
        monkeypatch.setattr(asyncio, "sleep", lambda _, sleep=asyncio.sleep: sleep(0))  # the clients' backoff
        monkeypatch.setattr("moto.s3.models.S3_UPLOAD_PART_MIN_SIZE", _PART)
        monkeypatch.setattr(transfers, "PART", _PART)

    def load(self, contents, stale):
        """stale: what a stale listing shows."""
        with self._s3.lock:
            for bucket, objects in ((self._s3.bucket, contents), (self._stale, stale)):
                for key in list(self._backend.get_bucket(bucket).keys):
                    self._backend.delete_object(bucket, key)
                for upload in list(self._backend.get_bucket(bucket).multiparts):
                    self._backend.abort_multipart_upload(bucket, upload)
                for name, content in objects.items():
                    self._backend.put_object(bucket, f"job/{name}", content)

    def images(self):
        """What a later job may find."""
        with self._s3.lock:
            keys = self._backend.get_bucket(self._s3.bucket).keys
            return [{name.removeprefix("job/"): keys[name].value for name in list(keys)}]

    @contextmanager
    def struck(self, strike):
        def serve(request, environ, respond, storage):
            if not (re.match(self.faults[strike.fault], request) and strike.hits(request)):
                return storage(environ, respond)
            return self._fail(strike.fault, environ, respond, storage)

        with self._s3.intercepted(serve):
            yield

    def _fail(self, fault, environ, respond, storage):
        if fault in _REFUSALS:
            status, code = _REFUSALS[fault]
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            respond(f"{status} {HTTPStatus(status).phrase}", [("Content-Type", "application/xml")])
            return [f"<Error><Code>{code}</Code><Message>{fault}</Message></Error>".encode()]
        if fault == "a stale listing":
            paths = ("PATH_INFO", "RAW_URI", "REQUEST_URI")
            return storage(
                environ | {key: environ[key].replace(self._s3.bucket, self._stale) for key in paths}, respond
            )
        if fault == "a short object":  # as after a client's retry with a used stream
            body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))[:-1]
            unchecked = {key: value for key, value in environ.items() if "CHECKSUM" not in key}
            return storage(unchecked | {"wsgi.input": io.BytesIO(body), "CONTENT_LENGTH": str(len(body))}, respond)
        connection = environ["werkzeug.socket"]
        if fault == "a lost reply":
            storage(environ, lambda *_: None)
        elif environ["REQUEST_METHOD"] == "PUT":
            environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]) // 2)
        else:
            status = []
            body = b"".join(storage(environ, lambda line, _: status.append(line)))
            head = f"HTTP/1.1 {status[0]}\r\nContent-Length: {len(body)}\r\n\r\n"
            connection.sendall(head.encode() + body[: len(body) // 2])
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        raise ConnectionError
