"""The places for Parquet files: a local folder and an S3 bucket. All calls block."""

from __future__ import annotations

import errno
import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Protocol

import pyarrow.fs

from tidegate.errors import RefusedError
from tidegate_sinks.parquet.settings import S3_SCHEME, ParquetSettings
from tidegate_sinks.settings import read_secret
from tidegate_sinks.target import TargetUnavailableError, global_host

_FOLDER_REFUSALS: Final = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ENAMETOOLONG, errno.ELOOP}
)
_S3_REFUSAL: Final = re.compile(r"ACCESS_DENIED|NO_SUCH_BUCKET|SIGNATURE|ACCESS_KEY|HTTP status (30[17]|40[0135])")
"""pyarrow raises OSError for every failure, so only the text tells a refusal from an outage."""


class Store(Protocol):
    """Files by relative path. Calls raise `TargetUnavailableError` for an outage, and otherwise `RefusedError`."""

    name: str
    identity: str

    def check(self) -> None:
        """Test that files can be written, and leave none."""

    def exists(self, path: str) -> bool:
        """Whether the file exists."""

    def read(self, path: str) -> bytes | None:
        """The file's content, or None if it does not exist."""

    def write(self, path: str, content: bytes, *, scratch: str) -> None:
        """Store a file durably and atomically. The store may use the path `scratch` meanwhile."""

    def lock(self, path: str) -> AbstractContextManager[None]:
        """Keep other processes out, if the store can do that."""


def open_store(settings: ParquetSettings) -> Store:
    """The store that the setting `to` names."""
    return Bucket(settings) if settings.to.startswith(S3_SCHEME) else Folder(Path(settings.to))


class Folder:
    """A `Store` in the file system."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()
        self.name = str(self._root)
        self.identity = f"{global_host('')}:{os.path.realpath(root)}"

    def check(self) -> None:
        """See `Store`."""
        with self._errors():
            nearest = next(folder for folder in (self._root, *self._root.parents) if folder.exists())
            probe = nearest / f".tidegate-check-{os.getpid()}"
            probe.touch()
            probe.unlink()

    def exists(self, path: str) -> bool:
        """See `Store`."""
        with self._errors():
            return (self._root / path).exists()

    def read(self, path: str) -> bytes | None:
        """See `Store`."""
        with self._errors():
            return (self._root / path).read_bytes() if self.exists(path) else None

    def write(self, path: str, content: bytes, *, scratch: str) -> None:
        """See `Store`."""
        final, partial = self._root / path, self._root / scratch
        with self._errors():
            _make_folder(final.parent)
            with partial.open("wb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(final)
            _sync_folder(final.parent)

    @contextmanager
    def lock(self, path: str) -> Iterator[None]:
        """See `Store`."""
        with self._errors():
            _make_folder((self._root / path).parent)
            with (self._root / path).open("ab") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise TargetUnavailableError(f"another sink holds the lock {file.name}") from None
                yield

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            reason = f"can't write to {self._root}: {error.strerror}"
            if error.errno in _FOLDER_REFUSALS:
                raise RefusedError(reason, hint="give --to a folder that the sink's user may write") from error
            raise TargetUnavailableError(reason, hint="check the disk and its free space") from error


def _make_folder(folder: Path) -> None:
    if not folder.is_dir():
        _make_folder(folder.parent)
        folder.mkdir(exist_ok=True)
        _sync_folder(folder.parent)


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class Bucket:
    """A `Store` in S3, where an object appears only when its upload is complete."""

    def __init__(self, settings: ParquetSettings) -> None:
        self._settings = settings
        self._root = settings.to.removeprefix(S3_SCHEME).rstrip("/")
        self.name = f"{S3_SCHEME}{self._root}" + (f" at {settings.s3_endpoint}" if settings.s3_endpoint else "")
        self.identity = self.name

    @cached_property
    def _s3(self) -> Any:
        settings = self._settings
        return pyarrow.fs.S3FileSystem(
            endpoint_override=settings.s3_endpoint,
            region=settings.s3_region,
            access_key=settings.s3_access_key,
            secret_key=read_secret(settings.s3_secret_key_file) if settings.s3_secret_key_file else None,
            connect_timeout=5,
            request_timeout=30,
            background_writes=False,
            retry_strategy=pyarrow.fs.AwsStandardS3RetryStrategy(max_attempts=1),
        )

    def check(self) -> None:
        """Upload a small object. It stays, because the sink does not need the permission to delete."""
        self.write("_tidegate/check", b"The sink writes this object to test its access.\n", scratch="")

    def exists(self, path: str) -> bool:
        """See `Store`."""
        with self._errors():
            return bool(self._s3.get_file_info(f"{self._root}/{path}").is_file)

    def read(self, path: str) -> bytes | None:
        """See `Store`."""
        with self._errors():
            try:
                with self._s3.open_input_stream(f"{self._root}/{path}", compression=None) as stream:
                    return bytes(stream.read())
            except FileNotFoundError:
                return None

    def write(self, path: str, content: bytes, *, scratch: str) -> None:  # noqa: ARG002 # S3 needs no scratch file
        """See `Store`."""
        with self._errors():
            # Not a `with` block: closing the stream after a failed write would complete the upload of a partial file.
            stream = self._s3.open_output_stream(f"{self._root}/{path}", compression=None)
            stream.write(content)
            stream.close()

    def lock(self, path: str) -> AbstractContextManager[None]:  # noqa: ARG002 # S3 has no locks
        """See `Store`."""
        return nullcontext()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, pyarrow.ArrowInvalid) as error:
            reason = re.sub(r"\s*\(Request ID: \w*\)", "", " ".join(str(error).split()))
            if isinstance(error, pyarrow.ArrowInvalid) or _S3_REFUSAL.search(reason):
                hint = "check that the bucket exists, and check --s3-region and the keys"
                raise RefusedError(f"S3 refused the request: {reason}", hint=hint) from error
            raise TargetUnavailableError(reason, hint="check --s3-endpoint, and that the server runs") from error
