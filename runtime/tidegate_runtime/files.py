"""Reads text files in the encodings that editors save, replaces files atomically, and syncs and locks folders."""

import codecs
import os
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final
lazy import fcntl
lazy import msvcrt
lazy import resource

from tidegate_wire.errors import ConfigError

TEXT_BYTES_MAX: Final = 64 * 1024 * 1024
"""The accounts of 100,000 devices take a quarter of this, so a larger file must be the wrong one."""

STDIN: Final = Path("/dev/stdin")

_MARKS: Final = (  # UTF-32 first, because its mark starts like UTF-16's
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)


def read_text(path: Path, *, bytes_max: int = TEXT_BYTES_MAX, code_page: str | None = None) -> str:
    """Read a text file that a person saved; see `decode_text`.

    Raises:
        ConfigError: the file can't be read, is too large, or is not text. The message starts with the path.
    """
    return decode_text(read_bytes(path, bytes_max=bytes_max), source=str(path), code_page=code_page)


def read_bytes(path: Path, *, bytes_max: int) -> bytes:
    """Read a file. Raises `ConfigError` if it can't be read, or is too large."""
    try:
        # Linux can't open stdin by its path if it is a socket or another user's pipe, as it may be in a container.
        source = os.dup(0) if path == STDIN and not path.is_file() else path
        with _retry_while_in_use(
            lambda: os.fdopen(source, "rb") if isinstance(source, int) else source.open("rb")
        ) as stream:
            content = stream.read(bytes_max + 1)
    except OSError as error:
        raise ConfigError(f"{path}: can't be read: {error.strerror}") from error
    check_size(content, path, bytes_max=bytes_max)
    return content


def check_size(content: bytes, path: Path, *, bytes_max: int) -> None:
    """Raise `ConfigError` if a file's content is too large."""
    if len(content) > bytes_max:
        raise ConfigError(f"{path}: is larger than the limit of {bytes_max} bytes")


def decode_text(content: bytes, *, source: str, code_page: str | None = None, encoding: str | None = None) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, with or without a byte-order mark, and end every line with a line feed.

    Other encodings are refused, because a code page can't be detected and a wrong guess would silently change names.
    There are two exceptions: `#` comment lines, and a caller that gives a `code_page` to fall back on.
    With `encoding`, which a user names with --encoding, all lines must be in it, unless the content declares its own.

    Raises:
        ConfigError: the content is not text in such an encoding. The message starts with `source` and the line.
    """
    if content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"{\\rtf")):
        raise ConfigError(f"{source}: is an office document or an archive, not text; save it as plain text or CSV")
    if wide := _wide_encoding(content):
        try:
            content = content.decode(wide).encode()
        except UnicodeDecodeError as error:
            raise ConfigError(
                f"{source}: starts as {wide}, but byte {error.start} is invalid; save it as UTF-8"
            ) from error
    elif encoding is not None:
        content = _as_utf8(content, "UTF-8" if content.startswith(codecs.BOM_UTF8) else encoding, source)
    lines = []
    for number, marked in enumerate(content.removesuffix(b"\x1a").splitlines(), 1):  # DOS ends a file with Ctrl-Z
        line = marked.removeprefix(codecs.BOM_UTF8)  # concatenated files have several marks
        if b"\0" in line:
            raise ConfigError(f"{source}:{number}: holds a zero byte: it is not text, or is damaged")
        try:
            lines.append(line.decode())
        except UnicodeDecodeError as error:
            if code_page is None and not line.lstrip().startswith(b"#"):
                raise ConfigError(
                    f"{source}:{number}: byte {error.start + 1} of the line is not UTF-8; save the file as UTF-8"
                ) from error
            lines.append(line.decode(code_page or "cp1252", "replace"))
    return "".join(f"{line}\n" for line in lines)


def _as_utf8(content: bytes, encoding: str, source: str) -> bytes:
    examples = "such as cp1252 for Excel in Western Europe and the Americas, or cp1250 in Central Europe"
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        wrong_at = error.start
    except (LookupError, ValueError) as error:
        raise ConfigError(f"{encoding!r} is not a known text encoding", hint=f"give one {examples}") from error
    else:
        if "\x1b" not in text:  # ISO 2022 switches character sets with escapes, and looks like ASCII
            return text.encode(errors="surrogatepass")
        wrong_at = content.find(b"\x1b")
    line = len(content[: wrong_at + 1].splitlines())
    raise ConfigError(
        f"{source}:{line}: is not {encoding}, and guessing the encoding could change names and passwords",
        hint=f'save the file as "CSV UTF-8", or name its encoding with --encoding, {examples}',
    )


def _wide_encoding(content: bytes) -> str | None:
    for mark, encoding in _MARKS:
        if content.startswith(mark):
            return encoding
    # Without a mark, UTF-16 is recognizable from Latin letters and digits, in which every other byte is zero.
    even, odd = content[:200:2], content[1:200:2]
    if odd.count(0) > len(odd) / 2 and 0 not in even:
        return "UTF-16-LE"
    if even.count(0) > len(even) / 2 and 0 not in odd:
        return "UTF-16-BE"
    return None


def file_stamp(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes when the file is replaced or modified, or None if the file does not exist."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def replace_file(path: Path, content: bytes, *, mode: int) -> None:
    """Replace a file atomically and durably. Its content is never visible with wider permissions than intended.

    An existing file keeps its owner and mode, so that the component that uses it can still read it. On Windows, the
    file has the access rights of its folder.
    """
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as stream:
        if sys.platform != "win32":
            with suppress(FileNotFoundError):
                status = path.stat()
                os.fchown(stream.fileno(), status.st_uid, status.st_gid)
                os.fchmod(stream.fileno(), stat.S_IMODE(status.st_mode))
        stream.write(content)
        stream.flush()
        os.fsync(stream.fileno())
    _retry_while_in_use(lambda: new.replace(path))
    sync_folder(path.parent)


def sync_folder(path: Path, *, on_failed_sync: Callable[[Path], None] | None = None) -> None:
    """Sync a folder's entries, so that creating, renaming or deleting a file in it survives a loss of power.

    `on_failed_sync` is called before the error of the sync itself is raised, because the kernel reports that error only
    once. It is not called if the folder can't be opened, which loses nothing.
    """
    if sys.platform == "win32":  # Windows can't open a folder
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError:
        if on_failed_sync is not None:
            on_failed_sync(path)
        raise
    finally:
        os.close(descriptor)


@contextmanager
def locked_folder(path: Path) -> Iterator[None]:
    """Wait for a folder's exclusive lock, and hold it. Windows locks only files, so there the folder gets a `.lock`."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            descriptor = stack.enter_context((path / ".lock").open("ab")).fileno()
            _retry_while_in_use(lambda: msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1), OSError, timeout_s=60)
            stack.callback(msvcrt.locking, descriptor, msvcrt.LK_UNLCK, 1)
        else:
            descriptor = os.open(path, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _retry_while_in_use[T](call: Callable[[], T], kind: type[OSError] = PermissionError, *, timeout_s: float = 3) -> T:
    """Windows refuses to replace a file that is being read, and to read one that is being replaced."""
    if sys.platform == "win32":
        end_s = time.monotonic() + timeout_s
        while time.monotonic() < end_s:
            with suppress(kind):
                return call()
            time.sleep(0.02)
    return call()


def allow_open_files() -> int:
    """Raise the soft limit on open files to the hard limit, and return it.

    The usual soft limit of 1,024 protects programs that call select(), which Tidegate does not.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    return most
