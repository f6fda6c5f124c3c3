"""The interface to the place for Parquet files, and a local folder as such a place. All calls block."""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final, Protocol

from tidegate.errors import RefusedError
from tidegate_runtime.files import sync_folder
from tidegate_sinks.parquet.settings import S3_SCHEME, ParquetSettings
from tidegate_sinks.target import TargetUnavailableError, global_host
lazy from tidegate_sinks.parquet.bucket import Bucket

_BLOCK_BYTES: Final = 4096
_FOLDER_REFUSALS: Final = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ENAMETOOLONG, errno.ELOOP}
)


class Store(Protocol):
    """Files by relative path. Calls raise `TargetUnavailableError` for an outage, and otherwise `RefusedError`."""

    name: str
    identity: str

    def check(self) -> None:
        """Test that files can be written, and leave none."""

    def read(self, path: str) -> bytes | None:
        """The content of a file that is stored durably, or None if it certainly does not exist."""

    def write(self, path: str, content: bytes, *, scratch: str) -> None:
        """Store a file durably and atomically. The store may use the path `scratch` meanwhile."""

    def has_subfolder(self, path: str) -> bool:
        """Whether a folder exists and has another folder in it."""

    def lock(self, path: str) -> AbstractContextManager[None]:
        """Keep other processes out, if the store can do that."""


def open_store(settings: ParquetSettings) -> Store:
    """The store that the setting `to` names."""
    if not settings.to.startswith(S3_SCHEME):
        return Folder(Path(settings.to))
    return Bucket(settings)


class Folder:
    """A `Store` in the file system."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()
        self.data_bytes = 0
        """The room that the Parquet files take which this process has written."""
        self.name = str(self._root)
        self.identity = f"{global_host('')}:{os.path.realpath(root)}"

    def nearest(self) -> Path:
        """The folder itself, or its nearest parent until the sink has created it."""
        with self._errors():
            return next(folder for folder in (self._root, *self._root.parents) if folder.exists())

    def check(self) -> None:
        """See `Store`."""
        with self._errors():
            probe = self.nearest() / f".tidegate-check-{os.getpid()}"
            probe.touch()
            probe.unlink()

    def read(self, path: str) -> bytes | None:
        """See `Store`."""
        file = self._root / path
        with self._errors():
            try:
                content = file.read_bytes()
            except FileNotFoundError:
                return None
            sync_folder(file.parent)  # the write may have failed after it renamed the file
            return content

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
            sync_folder(final.parent)
        if final.suffix == ".parquet":
            self.data_bytes += len(content) + -len(content) % _BLOCK_BYTES

    def has_subfolder(self, path: str) -> bool:
        """See `Store`."""
        folder = self._root / path
        with self._errors():
            return folder.exists() and any(entry.is_dir() for entry in folder.iterdir())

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
        sync_folder(folder.parent)
