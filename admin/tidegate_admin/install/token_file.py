"""Reads a site's token file: the token, or the `edge join` command as it was copied from a terminal, and settings."""

import re
import shlex
from collections.abc import Iterator
from typing import Final

from tidegate_wire.errors import ConfigError

_TOKEN_START: Final = "eyJ"
"""The base64 of the `{"` with which every statement starts."""
_TOKEN_PIECE: Final = re.compile(r"[\w.-]+")
_COMMAND: Final = re.compile(r"(.*?)\bedge\s+join(?:\s+|$)(.*)")
_SETTING: Final = re.compile(r"""\s*([\w-]+)\s*=\s*(["']?)(.*?)\2\s*""")
_OPTION: Final = re.compile(r"(?s)(?:--|[\u2013\u2014]-?)([a-z][a-z-]*)(?:=(.*))?")
"""A word processor turns two hyphens into a dash."""
_OPTIONS: Final = ("set", "proxy")
_OTHER_OUTPUT: Final = re.compile(r"\s*(```|note: |the token \w+ admits |.*\btidegate site (add|token|replace)\b)")
_BEFORE_COMMENT: Final = re.compile(r"""(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|(?<=\S)#|[^#])*""")
_CONTINUATION: Final = re.compile(r"(\\|(?<=\s)[`^])\s*$")
_STRAIGHT_QUOTES: Final = str.maketrans("\u2018\u2019\u201c\u201d\u201e", '\'\'"""')
_HINT: Final = "the file takes the printed command with its --set and --proxy options, or a token and NAME=VALUE lines"


def parse_token_file(text: str, source: str) -> tuple[str, dict[str, str]]:
    """Return the token and the settings. An error repeats no value, because that could be a secret.

    Raises:
        ConfigError: there is not exactly one token, or there is text that may be a mistyped setting.
    """
    lines = text.replace("\xa0", " ").replace("\u200b", "").splitlines()
    if not any(_TOKEN_START in line for line in lines if not line.lstrip().startswith("#")):
        lines = [line.lstrip("# ") if _COMMAND.match(line) else line for line in lines]  # that `#` is root's prompt
    reader = _Reader()
    for number, line in _joined(lines):
        try:
            reader.read(number, line)
        except ValueError as error:
            raise ConfigError(f"{source}:{number}: {error}", hint=_HINT) from error
    if reader.option:
        raise ConfigError(f"{source}: the option --{reader.option} has no value", hint=_HINT)
    tokens = set(reader.tokens or reader.strays.values())
    if not tokens:
        raise ConfigError(f"{source} has no token", hint="paste the output of `tidegate site token` into it")
    if reader.tokens and reader.strays:
        raise ConfigError(f"{source}:{min(reader.strays)}: is not a token, an option or a setting", hint=_HINT)
    if len(tokens) > 1:
        found = f"{len(tokens)} different tokens" if reader.tokens else f"{len(reader.strays)} lines without a token"
        raise ConfigError(f"{source} has {found}", hint=_HINT)
    return tokens.pop(), reader.settings


def _joined(lines: list[str]) -> Iterator[tuple[int, str]]:
    """Yield the lines that matter with their numbers, each joined with its continuation lines."""
    first, start = 0, ""
    for number, line in enumerate([*lines, ""], 1):
        if line.lstrip().startswith("#") or _OTHER_OUTPUT.match(line):
            continue
        whole = start + line.removeprefix("> ")  # a shell's prompt for a continuation line, or an email's quote
        if _CONTINUATION.search(whole) and not _SETTING.fullmatch(whole):
            first, start = first or number, _CONTINUATION.sub("", whole)
        else:
            yield first or number, whole
            first, start = 0, ""


class _Reader:
    """Sorts the words of a file into tokens and settings."""

    def __init__(self) -> None:
        self.tokens: list[str] = []
        self.settings: dict[str, str] = {}
        self.strays: dict[int, str] = {}
        """By line number, the last word that is neither."""
        self.option = ""
        """The option whose value is the next word."""
        self._is_in_token = False

    def read(self, number: int, line: str) -> None:
        """Take a line. Raises `ValueError` if it has a mistake."""
        setting, command = _SETTING.fullmatch(line), _COMMAND.fullmatch(line)
        if setting and not (command or self.option or re.match(r"\s*-|.*\s--(set|proxy)\b", line)):
            self.settings[setting[1].replace("-", "_")] = setting[3]
            self._is_in_token = False
            return
        if command:
            line, self._is_in_token = command[2].rstrip(), False
            if command[1].count('"') % 2:  # a cell of tokens.csv, or the output of Windows' `echo`
                line = line.removesuffix('"').replace('""', '"')
        for word in _words(line):
            self._read_word(number, word)

    def _read_word(self, number: int, word: str) -> None:
        option = _OPTION.fullmatch(word)
        if self.option:
            self._set(word)
        elif option and (option[1] in _OPTIONS or not self._is_in_token or _is_other_option(option)):
            if option[1] not in _OPTIONS:
                raise ValueError(f"the option --{option[1]} can't be used in a token file")
            self.option, self._is_in_token = option[1], False
            if option[2] is not None:
                self._set(option[2])
        elif "=" in word:
            self.option, self._is_in_token = "set", False
            self._set(word)
        elif word.startswith(_TOKEN_START) and (len(word) > 200 or not self._is_in_token):
            self.tokens.append(word)
            self._is_in_token = True
            self.strays.pop(number, None)  # a label, such as `token:`
        elif self._is_in_token and _TOKEN_PIECE.fullmatch(word):  # an editor or an email program has wrapped the token
            self.tokens[-1] += word
        else:
            self.strays[number] = word

    def _set(self, text: str) -> None:
        name, equals, value = (text if self.option == "set" else f"{self.option}={text}").partition("=")
        if not equals or not (name := name.strip().replace("-", "_")).isidentifier():
            raise ValueError("the option --set needs NAME=VALUE")
        self.settings[name], self.option = value.strip(), ""


def _is_other_option(option: re.Match[str]) -> bool:
    """A piece of a wrapped token may start with two hyphens too, but hardly goes on with small letters only."""
    return len(option[1]) >= len("root")


def _words(line: str) -> list[str]:
    if not set(line) & set("\"'"):
        line = line.translate(_STRAIGHT_QUOTES)
    before_comment = _BEFORE_COMMENT.match(line)
    assert before_comment is not None
    try:
        return shlex.split(before_comment[0])
    except ValueError as error:
        raise ValueError("a quote is opened and never closed") from error
