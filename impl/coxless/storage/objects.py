"""Files in object storage, through fsspec: each call has a deadline, and no text holds a credential.

When a token has expired, the file of credentials is read again. The clients' loggers are silenced, unless the user has
set their levels. A hierarchical bucket of GCS keeps empty folders unless the job may delete folders.
"""

import io
import logging
import operator
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, cast
from urllib.parse import parse_qsl, quote, unquote

from coxless.protocol.text import printable
from coxless.protocol.variables import variable
from coxless.storage import activity
from coxless.storage.buckets import Client, client_of, is_forbidden
from coxless.storage.buckets import NoBucketError as NoBucketError
from coxless.storage.transfers import (
    PART,
    STREAMS,
    Body,
    Threads,
    Upload,
    Window,
    download,
    mend_retries,
)

DEADLINE = 120.0
"""Seconds for which a request may make no progress. The clients' timeouts miss a server that stops reading."""
_FIRST_LOOK = 10.0
_URL = re.compile(r"([a-zA-Z][\w+.:-]*)://(?:([^/?]*)@)?([^?]*)(?:\?(.*))?", re.DOTALL)
_SECRET_NAME = re.compile("key|secret|token|passw|credential|sig|connection_string", re.IGNORECASE)
_S3 = ("s3", "s3a")
_UNFIT = ("memory", "http", "https")
_EXTRAS = {"s3": "s3", "s3a": "s3", "gs": "gcs", "gcs": "gcs"}
_clients: dict[tuple[object, ...], Any] = {}


def locate(place: str | os.PathLike[str] | Url) -> Path | Url:
    """Parse a folder that a user has given into a local `Path` or a `Url`. Nothing is contacted.

    Raises:
        ValueError: It is a URL that cannot be used here.
    """
    if isinstance(place, Url):
        return place
    text = os.fspath(place)
    if (found := _URL.fullmatch(text.strip())) is None:
        if (scheme := text.partition(":/")[0]) in _EXTRAS and scheme != text and not os.path.isdir(text):
            raise ValueError(f"a URL begins with {scheme}://, not {scheme}:/. Give it as a str: a Path drops a slash")
        return Path(text)
    scheme, rest = found[1].lower(), text.strip().partition("://")[2]
    if scheme in ("file", "local"):
        return Path(rest)
    if ":" in rest.partition("/")[0] and "@" in found[3] + (found[4] or ""):  # any part of it may be the password
        raise ValueError(f"the {scheme}:// URL is ambiguous: in its credentials write / as %2F, ? as %3F and @ as %40")
    url = Url(scheme, found[3].rstrip("/"), found[2] or "", found[4] or "")
    if ":" in scheme or scheme in _UNFIT or not url.path or (scheme in _EXTRAS and url.path.startswith("/")):
        raise ValueError(f"{url} cannot keep files: give one URL with a bucket, such as s3://bucket/folder")
    import fsspec

    try:
        fsspec.get_filesystem_class(scheme)
    except ImportError as error:
        way_out = f"pip install 'coxless[{_EXTRAS[scheme]}]'" if scheme in _EXTRAS else error
        raise ValueError(f"{url} needs a package that is not installed: {way_out}") from None
    except ValueError:
        raise ValueError(f"fsspec does not know the scheme of {url}: give a folder, or s3://… or gs://…") from None
    return url


@dataclass(frozen=True, repr=False)
class Url:
    """A file or a folder in object storage. Its methods block, and nothing is cached.

    They raise only OSError, without a cause or a context that could hold a credential. FileNotFoundError means that the
    storage has answered, and has the bucket but not the file.
    """

    scheme: str
    path: str
    userinfo: str = ""
    query: str = ""
    """Options for the file system, such as `endpoint_url`."""

    def __repr__(self) -> str:
        return printable(f"{self.scheme}://{self.path}")

    def __truediv__(self, name: str) -> Url:
        return replace(self, path=f"{self.path}/{name}")

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self.path.rpartition("/")[2]

    def with_credentials(self) -> str:
        """Return the whole URL, including its secrets. Use it only for the environment of a child process."""
        return f"{self.scheme}://{self.userinfo and self.userinfo + '@'}{self.path}{self.query and '?' + self.query}"

    def refuse_missing_bucket(self) -> None:
        """Raise ValueError if the bucket is missing or cannot keep checkpoints. An outage or a slow answer passes."""

        def look(client: Client, path: str) -> None:
            client.check_bucket(path)
            client.check_writable(path)

        answer = Threads().submit(self._ask, look)
        if wait([answer], _FIRST_LOOK).done and isinstance(answer.exception(), NoBucketError):
            raise ValueError(str(answer.exception()))

    def names(self) -> list[str]:
        """The files and folders in this folder, sorted. There are none in one that does not exist."""
        return sorted(filter(None, self._ask(lambda client, path: client.entries(path))))

    def sizes(self) -> dict[str, int]:
        """The bytes in each file at any depth below this folder, by relative name."""
        sizes = {}
        for name, size in self._ask(lambda client, path: client.tree(path)).items():
            if size is None:
                sizes.update({f"{name}/{below}": each for below, each in (self / name).sizes().items()})
            else:
                sizes[name] = size
        return sizes

    def read_bytes(self) -> bytes:
        """Return the whole content of a small file."""
        return self._find(lambda fs, path: bytes(fs.cat_file(path)))

    def pieces(self, start: int, end: int) -> Iterator[bytes]:
        """Yield the file's bytes from `start` to `end` in pieces.

        An asynchronous client prefetches them in parallel.
        """
        import fsspec

        def fetch(first: int, last: int) -> bytes:
            piece = self._find(lambda fs, path: bytes(fs.cat_file(path, start=first, end=last)))
            if len(piece) != last - first:
                raise OSError(f"reading {last - first} bytes at {first} of {self} has given {len(piece)}")
            return piece

        return download(fetch, start, end, parallel=fsspec.get_filesystem_class(self.scheme).async_impl)

    def size(self) -> int | None:
        """The bytes in the file; None if there is none."""
        try:
            info = self._find(lambda fs, path: fs.info(path))
        except FileNotFoundError:
            return None
        return None if info["type"] == "directory" else int(info["size"])

    def version(self) -> str:
        """Return a text that changes when the file is replaced: a hash of its ETag, time and size."""
        return self._find(lambda fs, path: str(fs.ukey(path)))

    def modified(self) -> datetime:
        """When the file was written."""
        return self._find(lambda fs, path: cast("datetime", fs.modified(path)))

    def write_bytes(self, data: bytes) -> None:
        """Make or replace the file."""
        with self.writing() as file:
            file.write(data)

    @contextmanager
    def reading(self) -> Iterator[BinaryIO]:
        """Open the file for reading and seeking. A storage error is raised as such, even if a parser has wrapped it."""
        with self._stream(self._find(lambda fs, path: fs.open(path, "rb", block_size=PART)), self._find) as stream:
            yield stream

    @contextmanager
    def writing(self, window: Window | None = None) -> Iterator[BinaryIO]:
        """Open a new file for writing. In a bucket it appears atomically at the end of the block, unless that fails.

        The block ends without an error only if the storage then reports the size that was written. On S3 the parts go
        up in parallel. Files that share a `window` share that memory, and end together.
        """
        with self._writing_parts(window or Window()) if self.scheme in _S3 else self._writing_in_order() as stream:
            yield stream
            written = stream.tell()
        if (stored := self.size()) != written:
            raise OSError(f"{self}: the storage has {stored or 'none'} of the {written} bytes written")

    @contextmanager
    def _writing_parts(self, window: Window) -> Iterator[BinaryIO]:
        bucket, _, key = self.path.partition("/")

        def request(method: str, **arguments: Any) -> Any:
            def work(fs: Any, _: str) -> Any:
                acl = fs.s3_additional_kwargs.get("acl")  # the files of s3fs take this spelling, too
                return fs.call_s3(method, {"ACL": acl} if acl else {}, fs.req_kw, Bucket=bucket, Key=key, **arguments)

            return self._call(work, body=arguments.get("Body"))

        upload = Upload(request, window)
        try:
            with self._stream(upload, operator.call) as stream:
                yield stream
        except BaseException:
            with suppress(OSError):
                upload.discard()
            raise

    @contextmanager
    def _writing_in_order(self) -> Iterator[BinaryIO]:
        def begin(client: Client, path: str) -> Any:
            client.check_writable(path)
            if path.startswith("/"):  # real folders, as over SFTP. Elsewhere this would make a bucket
                client.fs.makedirs(path.rpartition("/")[0], exist_ok=True)
            return client.fs.open(path, "wb", block_size=PART)

        file = self._ask(begin)
        file._unclosable = True  # else its finalizer commits half a file, also in a forked child
        try:
            with self._stream(file, self._call) as stream:
                yield stream
                if stream.failure is None:
                    file._unclosable = False
        except BaseException:
            with suppress(OSError):
                self._call(lambda *_: file.discard())
            raise

    def delete(self) -> None:
        """Delete this file, or this folder with all in it. It need not exist."""
        if self.size() is None:
            self._delete_folder()
        else:
            self._delete_file()

    def _delete_file(self, suffix: str = "") -> None:
        with suppress(FileNotFoundError):
            self._find(lambda fs, path: fs.rm_file(path + suffix))

    def _delete_folder(self) -> None:
        for name, size in sorted(self._ask(lambda client, path: client.entries(path)).items()):
            if not name:
                self._delete_file("/")
            elif size is None:
                (self / name)._delete_folder()
            else:
                (self / name)._delete_file()
        if "/" in self.path:  # a bucket has to stay
            with suppress(FileNotFoundError):  # a folder that stayed would be listed at each prune
                self._ask(lambda client, path: client.remove_folder(path), FileNotFoundError)

    def abort_uploads(self, abandoned: Callable[[str], bool]) -> None:
        """Abort the S3 uploads that killed writers have left below this folder. They are billed, but not listed.

        `abandoned` gets each path below this folder, and returns whether to abort it. Without permission, nothing is
        done.
        """

        def abort(fs: Any, path: str) -> None:
            bucket, _, prefix = f"{path}/".partition("/")
            for each in fs.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix).get("Uploads", []):
                if abandoned(each["Key"].removeprefix(prefix)):
                    with suppress(FileNotFoundError):
                        fs.call_s3("abort_multipart_upload", Bucket=bucket, Key=each["Key"], UploadId=each["UploadId"])

        if self.scheme in _S3:
            with suppress(PermissionError):
                self._call(abort)

    @contextmanager
    def _stream(self, file: Any, call: Callable[..., Any]) -> Iterator[Any]:
        stream = _Stream(file, call)
        try:
            yield stream
        except Exception:
            if stream.failure is None:
                raise
        if stream.failure is not None:
            raise stream.failure
        call(lambda *_: file.close())

    def _find[T](self, work: Callable[[Any, str], T]) -> T:
        return self._call(work, missing=FileNotFoundError)

    def _call[T](self, work: Callable[[Any, str], T], missing: type[OSError] = OSError, body: Body | None = None) -> T:
        return self._ask(lambda client, path: work(client.fs, path), missing, body)

    def _ask[T](
        self, work: Callable[[Client, str], T], missing: type[OSError] = OSError, body: Body | None = None
    ) -> T:
        # A forked child makes its own client. It keeps the parent's, whose finalizers would close shared connections.
        key = (os.getpid(), self.scheme, self.path.partition("/")[0], self.userinfo, self.query)

        def attempt() -> T:
            client: Client = _clients.get(key) or _clients.setdefault(key, client_of(self._connect()))
            bare = replace(self, query="").with_credentials()
            path = self.path if self.scheme in _EXTRAS else client.fs._strip_protocol(bare)
            try:
                return work(client, path)
            except FileNotFoundError:
                client.check_bucket(path)
                raise
            except Exception as error:
                if missing is FileNotFoundError and is_forbidden(error) and client.is_absent(path):
                    raise FileNotFoundError(path) from None
                raise

        future = Threads().submit(attempt)
        error = future.exception() if _answers(future, body) else TimeoutError(f"no answer in {DEADLINE:.0f} s")
        if error is None:
            activity.moved()
            return cast("T", future.result())
        if isinstance(error, TypeError) and (names := [name for name in self._options() if repr(name) in str(error)]):
            raise NoBucketError(f"{self}: its client has no option {names[0]!r}. Remove that, or check its spelling")
        kind = PermissionError if is_forbidden(error) else OSError
        if isinstance(error, NoBucketError):
            kind = NoBucketError
        elif isinstance(error, FileNotFoundError) and key in _clients:
            kind = missing
        elif _may_have_expired(error) or ((client := _clients.get(key)) and not client.fs.async_impl):
            _clients.pop(key, None)  # a synchronous client has one connection, and keeps it
        raise kind(f"{self}: {self._redacted(str(error) or type(error).__name__)}")

    def _options(self) -> dict[str, Any]:
        from fsspec.config import conf

        given = parse_qsl(self.query.replace("+", "%2B"))
        options = {name: {"true": True, "false": False}.get(value.lower(), value) for name, value in given}
        return {**conf.get("s3" if self.scheme in _S3 else self.scheme, {}), **options}

    def _connect(self) -> Any:
        import asyncio

        import fsspec

        for each in map(logging.getLogger, ("botocore", "aiobotocore", "s3fs", "gcsfs", "adlfs", "azure")):
            each.setLevel(each.level or logging.CRITICAL)  # else they log headers and raw errors, with credentials
        kind = fsspec.get_filesystem_class(self.scheme)
        options = kind._get_kwargs_from_urls(replace(self, query="").with_credentials()) | self._options()
        if self.scheme in _S3:
            if self.userinfo:
                options["key"], _, options["secret"] = map(unquote, self.userinfo.partition(":"))
            options.setdefault("max_concurrency", 1)  # else s3fs asks for the size before it reads a small file
            # A renewal of the folder's lease must not queue behind the parts of two writes.
            options["config_kwargs"] = {"max_pool_connections": 4 * STREAMS, **options.get("config_kwargs", {})}
            if variable("AWS_MAX_ATTEMPTS", os.environ) is None:  # s3fs repeats each request, too
                options["config_kwargs"] = {"retries": {"total_max_attempts": 2}, **options["config_kwargs"]}
        if kind.async_impl:
            if (loop := _clients.get((os.getpid(),))) is None:
                loop = asyncio.new_event_loop()
                loop.set_default_executor(Threads())
                threading.Thread(target=loop.run_forever, name="coxless-objects", daemon=True).start()
                _clients[os.getpid(),] = loop
            options["loop"] = loop
        fs = kind(**options | {"use_listings_cache": False, "skip_instance_cache": True})
        if self.scheme in _S3:
            mend_retries(fs)
        return fs

    def _redacted(self, text: str) -> str:
        secrets = {*self.userinfo.split(":", 1), *_secrets(self._options())}
        secrets |= {each for each in _secrets(dict(os.environ)) if len(each) >= 8}  # not TOKENIZERS_PARALLELISM=0
        forms = {form for each in secrets for form in (each, unquote(each), quote(each, safe=""), *each.split())}
        for form in sorted(forms - {""}, key=len, reverse=True):
            text = text.replace(form, "***")
        text = re.sub(r"(?<=://)[^/\s]*@|\?[^\s\"']+|(?:Credential=|Signature=|Bearer )\S+|\bA[KS]IA\w{16}", "", text)
        return printable(" ".join(text.split())[:300].rstrip("."))


def _answers(future: Future[Any], body: Body | None) -> bool:
    """Wait for a request, and return whether it has ended. Give up after `DEADLINE` without progress."""
    left = DEADLINE
    while left > 0 and not wait([future], left).done:
        left = 0 if body is None else body.read_at + DEADLINE - time.monotonic()
    return future.done()


def _may_have_expired(error: BaseException) -> bool:
    """Whether S3 may have refused a token for its age. The answer to a HEAD has no code but its status."""
    response = getattr(error.__cause__, "response", None)
    return isinstance(response, dict) and response.get("Error", {}).get("Code") in ("ExpiredToken", "400")


def _secrets(options: dict[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        if isinstance(value, dict):
            yield from _secrets(value)
        elif isinstance(value, str) and _SECRET_NAME.search(name):
            yield value


class _Stream(io.RawIOBase):
    """A file of fsspec that moves at most one part in a call, and remembers how the storage has failed."""

    def __init__(self, file: Any, call: Callable[..., Any]) -> None:
        self._file, self._call = file, call
        self.failure: OSError | None = None

    def _do(self, work: Callable[[Any], Any], argument: object) -> Any:
        if self.failure is None:
            try:
                return self._call(lambda *_: work(argument))
            except OSError as error:
                self.failure = error
        raise self.failure

    def readinto(self, buffer: Any) -> int:
        view, done = _bytes_of(buffer), 0
        while done < len(view) and (data := self._do(self._file.read, min(PART, len(view) - done))):
            view[done : done + len(data)] = data
            done += len(data)
        return done

    def readall(self) -> bytes:
        return b"".join(iter(partial(self._do, self._file.read, PART), b""))

    def write(self, data: Any) -> int:
        view = _bytes_of(data)
        for start in range(0, len(view), PART):
            self._do(self._file.write, bytes(view[start : start + PART]))  # a call may outlive the caller's memory
        return len(view)

    def seek(self, offset: int, whence: int = 0) -> int:
        self._file.seek(offset, whence)
        return self.tell()

    def tell(self) -> int:
        return int(self._file.tell())

    def readable(self) -> bool:
        return bool(self._file.readable())

    def writable(self) -> bool:
        return not self.readable()

    def seekable(self) -> bool:
        return self.readable()


def _bytes_of(buffer: Any) -> memoryview:
    view = memoryview(buffer)
    return view.cast("B") if view.nbytes else memoryview(b"")
