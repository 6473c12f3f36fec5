"""The requests that differ between the clients of object storage.

The `ls` and `find` of s3fs, gcsfs and adlfs also look beside a folder: at its parent, or at names that begin alike.
That needs rights to more than the folder, and costs more as the bucket grows. So here each listing names its prefix.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

Sizes = dict[str, int | None]
"""A listing: the size in bytes of each file by name, with None for a folder."""


class NoBucketError(OSError):
    """The URL names no usable bucket: the bucket does not exist, or its type or a URL option is not supported."""


def is_forbidden(error: BaseException) -> bool:
    """Whether the storage has answered 403. Each client has its own error for that."""
    return (
        isinstance(error, PermissionError)
        or (type(error) is OSError and str(error).startswith("Forbidden"))  # gcsfs
        or 403 in (getattr(error, "status_code", None), getattr(error, "code", None))  # Azure's and Google's SDK
        or (error.__cause__ is not None and is_forbidden(error.__cause__))
    )


class Client:
    """Listing and bucket checks on a generic fsspec file system. The methods take its paths, and raise its errors."""

    def __init__(self, fs: Any) -> None:
        self.fs = fs

    def entries(self, path: str) -> Sizes:
        """List a folder as sizes by name, with None for a subfolder. The name "" is a marker object of the folder."""
        try:
            listed = self.fs.ls(path, detail=True)
        except FileNotFoundError:
            self.check_bucket(path)
            return {}
        return {
            name.rpartition("/")[2]: None if each["type"] == "directory" else each["size"]
            for each in listed
            if (name := each["name"].rstrip("/")) != path
        }

    def tree(self, path: str) -> Sizes:
        """List a folder recursively if that takes no extra requests, and otherwise one level as `entries` does."""
        return self.entries(path)

    def remove_folder(self, path: str) -> None:
        """Delete an empty folder, on storage that keeps empty folders."""
        if self.fs.exists(path):
            self.fs.rmdir(path)

    def check_writable(self, path: str) -> None:
        """Raise NoBucketError if this kind of bucket cannot keep checkpoints."""

    def is_absent(self, path: str) -> bool:
        """Whether a listing proves that the file does not exist. Called after the storage has answered 403 for it."""
        return False

    def check_bucket(self, path: str) -> None:
        """Raise NoBucketError unless the bucket is there.

        The clients have one error for a missing file, a missing bucket, and the 404 of a proxy without its server.
        """
        bucket, _, key = path.partition("/")
        try:
            if bucket:
                self._touch(bucket, key)
        except FileNotFoundError:
            raise NoBucketError(
                f"there is no bucket {bucket!r}. Create it, or check its name and the endpoint"
            ) from None
        except Exception as error:
            if not is_forbidden(error):
                raise

    def _touch(self, bucket: str, key: str) -> None:
        self.fs.info(bucket)


class _Cloud(Client):
    """A client that lists a bucket by key prefix. Its listings raise FileNotFoundError only for a missing bucket."""

    def _pages(self, bucket: str, prefix: str, *, deep: bool, size: int = 1000) -> Iterator[Sizes]:
        """Yield pages of the keys under `prefix`, in order. Unless `deep`, a subfolder's keys collapse to one entry."""
        raise NotImplementedError

    def _below(self, path: str, *, deep: bool) -> Sizes:
        bucket, _, prefix = f"{path}/".partition("/")
        pages = self._pages(bucket, prefix, deep=deep)
        return {key.removeprefix(prefix): size for page in pages for key, size in page.items()}

    def entries(self, path: str) -> Sizes:
        return {name.rstrip("/"): size for name, size in self._below(path, deep=False).items() if name != "/"}

    def tree(self, path: str) -> Sizes:
        found = self._below(path, deep=True).items()
        return {name: size for name, size in found if size is not None and name.rpartition("/")[2]}

    def is_absent(self, path: str) -> bool:
        """Look for the file in a listing: S3 answers 403 for a missing file unless the whole bucket may be listed."""
        bucket, _, key = path.partition("/")
        with suppress(Exception):  # the first error is the one to report
            return key not in next(filter(None, self._pages(bucket, key, deep=True, size=1)), {})
        return False

    def _touch(self, bucket: str, key: str) -> None:
        next(self._pages(bucket, key and f"{key}/", deep=False, size=1), None)


class _S3(_Cloud):
    def _pages(self, bucket: str, prefix: str, *, deep: bool, size: int = 1000) -> Iterator[Sizes]:
        query = {"Bucket": bucket, "Prefix": prefix, "MaxKeys": size, **({} if deep else {"Delimiter": "/"})}
        while True:
            page = self.fs.call_s3("list_objects_v2", self.fs.req_kw, **query)
            files = {each["Key"]: each["Size"] for each in page.get("Contents", ())}
            yield files | dict.fromkeys(each["Prefix"] for each in page.get("CommonPrefixes", ()))
            if not page.get("IsTruncated"):
                return
            query["ContinuationToken"] = page["NextContinuationToken"]

    def remove_folder(self, path: str) -> None:
        """Do nothing: S3 has no folders."""


class _Gcs(_Cloud):
    _may_remove_folders = True

    def _is(self, kind: str, bucket: str) -> bool:
        """Call gcsfs's cached bucket-type check named `kind`.

        False on older gcsfs, which treats all buckets as flat.
        """
        from fsspec.asyn import sync

        return hasattr(self.fs, kind) and bool(sync(self.fs.loop, getattr(self.fs, kind), bucket))

    def _has_folders(self, bucket: str) -> bool:
        """Whether the bucket has real folders (hierarchical namespace) that this client may delete.

        Folders that cannot be deleted are not listed, or each prune would visit them all.
        """
        return self._may_remove_folders and self._is("_is_bucket_hns_enabled", bucket)

    def _pages(self, bucket: str, prefix: str, *, deep: bool, size: int = 1000) -> Iterator[Sizes]:
        query = {"prefix": prefix, "maxResults": size, **({} if deep else {"delimiter": "/"})}
        if not deep and self._has_folders(bucket):
            query["includeFoldersAsPrefixes"] = "true"
        while True:
            page = self.fs.call("GET", "b/{}/o", bucket, json_out=True, **query)
            files = {each["name"]: int(each["size"]) for each in page.get("items", ())}
            yield files | dict.fromkeys(each for each in page.get("prefixes", ()) if each != prefix)
            if not (token := page.get("nextPageToken")):
                return
            query["pageToken"] = token

    def remove_folder(self, path: str) -> None:
        try:
            if self._has_folders(path.partition("/")[0]):
                self.fs.rmdir(path)
        except Exception as error:
            if not is_forbidden(error):
                raise
            self._may_remove_folders = False

    def check_writable(self, path: str) -> None:
        if self._is("_is_zonal_bucket", path.partition("/")[0]):
            raise NoBucketError(
                "this is a Rapid (zonal) bucket, which shows a file while it is half written. Give a regional bucket"
            )


class _Azure(_Cloud):
    def _pages(self, bucket: str, prefix: str, *, deep: bool, size: int = 1000) -> Iterator[Sizes]:
        from fsspec.asyn import sync

        container = self.fs.service_client.get_container_client(bucket)
        listing = container.list_blobs if deep else container.walk_blobs
        pages = listing(name_starts_with=prefix, include=["metadata"], results_per_page=size).by_page()

        async def next_page() -> Sizes | None:
            try:
                page = await anext(pages, None)
            except Exception as error:
                if getattr(error, "status_code", None) == 404:
                    raise FileNotFoundError(bucket) from None
                raise
            return None if page is None else {each.name: self._size_of(each) async for each in page}

        while (found := sync(self.fs.loop, next_page)) is not None:
            yield found

    @staticmethod
    def _size_of(blob: Any) -> int | None:
        """Return a blob's size, or None for a folder, which in a Data Lake account is a blob marked `hdi_isfolder`."""
        marks = {name.lower(): value for name, value in (blob.get("metadata") or {}).items()}
        return None if marks.get("hdi_isfolder") == "true" else blob.get("size")

    def remove_folder(self, path: str) -> None:
        self.fs.rm_file(path)


def client_of(fs: Any) -> Client:
    """Return the `Client` for an fsspec file system: that for S3, GCS or Azure, or else the generic one."""
    kinds = {"s3fs": _S3, "gcsfs": _Gcs, "adlfs": _Azure}
    packages = (each.__module__.partition(".")[0] for each in type(fs).__mro__)
    return next((kinds[each](fs) for each in packages if each in kinds), Client(fs))
