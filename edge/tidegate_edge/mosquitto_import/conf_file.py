"""Reads a mosquitto.conf and the files of its `include_dir` into lines, and parses their values.

mosquitto reads a flag, a number or a keyword as one word and ignores the rest of the line, so a comment may follow it.
It reads a path or another string to the end of the line. This module also accepts what mosquitto rejects but is
unambiguous: tabs, indented comments, a byte-order mark, and quotes or a comment around the path of a file.
"""

import os
import re
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from tidegate_edge.mosquitto_import.report import Report
from tidegate_runtime.files import decode_text
from tidegate_wire.errors import ConfigError

Version = Literal["2.0", "2.1"]

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limit for all files together, which is a hundred times the size of mosquitto's commented example."""
LINE_LENGTH_MAX: Final = 65_535
"""The longest value that mosquitto accepts."""
DIRECTIVES_MAX: Final = 20_000
INCLUDED_FILES_MAX: Final = 1_000


@dataclass(slots=True, eq=False)
class Line:
    """One directive. Parsing its value marks it as handled; the converter reports every line that is not."""

    file: Path
    number: int
    name: str
    value: str
    is_handled: bool = False

    def __str__(self) -> str:
        return f"{self.file}:{self.number}: {self.name[:60]}"

    def text(self) -> str:
        """The rest of the line."""
        self.is_handled = True
        if not self.value:
            raise self.error("a value")
        return self.value

    def words(self) -> list[str]:
        """The words before a comment; at least one."""
        first, *others = self.text().split()
        comment = next((place for place, word in enumerate(others) if word.startswith("#")), len(others))
        return [first, *others[:comment]]

    def choice(self, *choices: str) -> str:
        """The first word, which has to be one of `choices`."""
        if (word := self.words()[0]) not in choices:
            raise self.error(" or ".join(choices))
        return word

    def flag(self) -> bool:
        """The first word as true or false."""
        return self.choice("true", "false", "1", "0") in ("true", "1")

    def integer(self, version: Version) -> int:
        """The first word as a number. mosquitto 2.1 reads 0x10 as hexadecimal and 010 as octal."""
        word = self.words()[0].partition("#")[0]
        if version == "2.1" and re.fullmatch(r"[-+]?0(?:[xX][0-9a-fA-F]{1,15}|[0-7]{1,18})", word):
            return int(word, 16 if "x" in word.lower() else 8)
        if not re.fullmatch(r"[-+]?[0-9]{1,18}", word):
            raise self.error("a whole number without a unit")
        return int(word)

    def path(self, report: Report) -> Path:
        """The value as an absolute path. Where several readings are possible, the first one that exists wins."""
        written = self.text()
        bare = re.split(r"[ \t]#", written, maxsplit=1)[0].rstrip()
        bare = bare[1:-1] if len(bare) > 2 and bare[0] == bare[-1] and bare[0] in "\"'" else bare
        readings = [folder.absolute() / text for text in (written, bare) for folder in (Path(), self.file.parent)]
        path = next(filter(os.path.lexists, readings), readings[2])
        if not bare.startswith("/"):
            report.add("warning", self, f"the path depends on where mosquitto was started; it was taken as {path}")
        return path

    def error(self, requested: str) -> ConfigError:
        """The error for a value that can't be parsed."""
        return ConfigError(f"{self} wants {requested}, not {self.value[:60]!r}")


def read_lines(path: Path, report: Report) -> list[Line]:
    """All directives in the order in which mosquitto reads them.

    Raises:
        ConfigError: a file can't be read, is not text, or passes a limit.
    """
    reader = _Reader()
    lines = []
    for line in reader.lines(path, may_be_pipe=True):
        if line.name != "include_dir":
            lines.append(line)
            continue
        for file in _included_files(line, report):
            for included in reader.lines(file, may_be_pipe=False):
                if included.name == "include_dir":
                    report.add("warning", included, "not followed: mosquitto follows it only in the main file")
                else:
                    lines.append(included)
    return lines


def _included_files(line: Line, report: Report) -> list[Path]:
    folder = line.path(report)
    try:
        files = [file for file in folder.iterdir() if file.suffix == ".conf"]
    except OSError as error:
        raise ConfigError(f"{line}: {folder} can't be read: {error.strerror}") from error
    # mosquitto compares letter by letter: alphabetically, and a capital before its own small letter.
    return sorted(files, key=lambda file: [(bytes([byte]).upper(), byte) for byte in os.fsencode(file.name)])


class _Reader:
    """Counts files, bytes and directives over a whole configuration."""

    def __init__(self) -> None:
        self._files = self._bytes = self._directives = 0

    def lines(self, path: Path, *, may_be_pipe: bool) -> Iterator[Line]:
        text = decode_text(self._content(path, may_be_pipe=may_be_pipe), source=str(path))
        for number, written in enumerate(text.split("\n"), 1):
            name, value, *_ = (*written.strip().split(None, 1), "", "")
            if not name or name.startswith("#"):
                continue
            self._directives += 1
            if self._directives > DIRECTIVES_MAX:
                raise ConfigError(f"{path}:{number}: the configuration has more than {DIRECTIVES_MAX} directives")
            if len(written) > LINE_LENGTH_MAX:
                raise ConfigError(f"{path}:{number}: the line is longer than {LINE_LENGTH_MAX} characters")
            yield Line(path, number, name, value)

    def _content(self, path: Path, *, may_be_pipe: bool) -> bytes:
        self._files += 1
        if self._files > INCLUDED_FILES_MAX:
            raise ConfigError(f"{path}: the configuration has more than {INCLUDED_FILES_MAX} files")
        try:
            mode = path.stat().st_mode
            is_pipe = may_be_pipe and stat.S_ISFIFO(mode)
            if not (stat.S_ISREG(mode) or is_pipe or path.resolve() == Path(os.devnull)):
                raise ConfigError(f"{path} can't be read: it is a directory, a pipe or a device, not a file")
            # Without O_NONBLOCK, opening a pipe would wait for a writer that may never come.
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
                os.set_blocking(stream.fileno(), True)
                content = stream.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            raise ConfigError(f"{path} can't be read: {error.strerror}") from error
        if is_pipe and not content:
            raise ConfigError(f"{path} is a pipe to which nothing was written")
        self._bytes += len(content)
        if self._bytes > FILE_BYTES_MAX:
            raise ConfigError(f"{path}: the configuration is larger than {FILE_BYTES_MAX} bytes")
        return content
