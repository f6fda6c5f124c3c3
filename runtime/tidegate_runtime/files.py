"""Files: as editors write them, as they change while a part reads them, and how many may be open."""

from __future__ import annotations

import codecs
import os
import resource
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_wire.errors import ConfigError

TEXT_BYTES_MAX: Final = 64 * 1024 * 1024
"""Accounts of 100,000 devices take a quarter of it; whoever passes more has named the wrong file."""

_MARKS: Final = (  # UTF-32's begin like UTF-16's
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)


def read_text(path: Path, *, bytes_max: int = TEXT_BYTES_MAX, code_page: str | None = None) -> str:
    """The text of a file that a person saved; see `decode_text`.

    Raises:
        ConfigError: it can't be read, is too large, or is no text; the message begins with the path.
    """
    try:
        with path.open("rb") as stream:
            content = stream.read(bytes_max + 1)
    except OSError as error:
        raise ConfigError(f"{path}: can't be read: {error.strerror}") from error
    if len(content) > bytes_max:
        raise ConfigError(f"{path}: is larger than such a file may be ({bytes_max} bytes)")
    return decode_text(content, source=str(path), code_page=code_page)


def decode_text(content: bytes, *, source: str, code_page: str | None = None) -> str:
    """UTF-8, -16 or -32, with a byte-order mark or without, as text whose lines all end in a line feed alone.

    Bytes don't say which code page they are in, and a name read in the wrong one is another name. So what is no Unicode
    is refused, but for lines that are `#` comments, and unless the caller names a `code_page` to fall back on.

    Raises:
        ConfigError: it is no such text; the message begins with `source` and the line.
    """
    if content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"{\\rtf")):
        raise ConfigError(f"{source}: is an office document or an archive, not text; save it as plain text or CSV")
    if encoding := _wide_encoding(content):
        try:
            content = content.decode(encoding).encode()
        except UnicodeDecodeError as error:
            raise ConfigError(f"{source}: begins as {encoding}, but byte {error.start} is not; save it anew") from error
    lines = []
    for number, marked in enumerate(content.removesuffix(b"\x1a").splitlines(), 1):  # DOS ends a file with Ctrl-Z
        line = marked.removeprefix(codecs.BOM_UTF8)  # files that were joined have several marks
        if b"\0" in line:
            raise ConfigError(f"{source}:{number}: holds a zero byte: it is no text, or damaged")
        try:
            lines.append(line.decode())
        except UnicodeDecodeError as error:
            if code_page is None and not line.lstrip().startswith(b"#"):
                raise ConfigError(
                    f"{source}:{number}: byte {error.start + 1} of the line is not UTF-8; save the file as UTF-8"
                ) from error
            lines.append(line.decode(code_page or "cp1252", "replace"))
    return "".join(f"{line}\n" for line in lines)


def _wide_encoding(content: bytes) -> str | None:
    for mark, encoding in _MARKS:
        if content.startswith(mark):
            return encoding
    # Without a mark, UTF-16 shows in Latin letters and digits: every other byte is zero.
    even, odd = content[:200:2], content[1:200:2]
    if odd.count(0) > len(odd) / 2 and 0 not in even:
        return "UTF-16-LE"
    if even.count(0) > len(even) / 2 and 0 not in odd:
        return "UTF-16-BE"
    return None


def file_stamp(path: Path) -> tuple[int, int, int] | None:
    """Differs once the file was replaced or written to; None: it is not there."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def replace_file(path: Path, content: bytes, *, mode: int) -> None:
    """Write a file at once, so that nobody reads half of it, and nobody else ever a secret. One that is there keeps its
    owner and mode: the part that reads it goes on reading it.
    """
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as stream:
        with suppress(FileNotFoundError):
            status = path.stat()
            os.fchown(stream.fileno(), status.st_uid, status.st_gid)
            os.fchmod(stream.fileno(), stat.S_IMODE(status.st_mode))
        stream.write(content)
        stream.flush()
        os.fsync(stream.fileno())
    new.replace(path)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def allow_open_files() -> int:
    """Take as many as the system lets this process have, and say how many.

    The limit that a process starts with, usually 1,024, protects programs that call select(), which none of ours does.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    return most
