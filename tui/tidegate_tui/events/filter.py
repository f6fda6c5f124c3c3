"""Parses the filter of the Tail screen, and matches events against it.

    filter     = term { ["and"] term }
    term       = "/" regular expression "/" | word | string            (payload or names contain it)
               | name operator value
    operator   = "=" | "==" | "!=" | "<" | "<=" | ">" | ">=" | "~"
    value      = number | string | word | "/" regular expression "/"   (after ~)
    name       = device | edge | topic | partition | offset | sequence | a payload's field: temperature, a.b, list.0;
                 a dot before it (.device) always means the payload's

A string is written in double quotes. A backslash escapes a quote or a backslash in it.

Regular expressions use RE2, which runs in linear time, so that no pattern or payload can block the monitor. RE2 has no
look-around and no back-references. Only the beginning of a large payload is searched.
"""

import math
import operator
import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

import re2  # type: ignore[import-untyped] # google-re2 ships no types

from tidegate_tui.events import sparkplug
from tidegate_tui.events.fields import MISSING, field, parsed, payload_fields, split_path
from tidegate_values.event import Event
from tidegate_values.payloads import WHOLE_PAYLOAD
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter


class FilterError(ConfigError):
    """Reports a filter that can't be parsed. `position` is the index of the character where the error begins."""

    def __init__(self, message: str, *, text: str, position: int, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.text = text
        self.position = position

    @property
    def pointer(self) -> str:
        """Return a caret that points at the error's position in the filter line."""
        return " " * self.position + "^"


# The filter's syntax and its parser.

FILTER_CHARS_MAX: Final = 1_000
"""The longest filter. Nobody types more, so text that is pasted by mistake is refused at once."""
TERMS_MAX: Final = 16
"""Each term costs time for each event."""

EXAMPLES: Final = 'temperature > 70 and topic = plant/+/temp,  status = "ok",  /timed? out/'


class Operator(StrEnum):
    """Names the comparison operators."""

    EQUAL = "="
    NOT_EQUAL = "!="
    LESS = "<"
    AT_MOST = "<="
    GREATER = ">"
    AT_LEAST = ">="
    MATCHES = "~"


@dataclass(frozen=True, slots=True, kw_only=True)
class Value:
    """Holds the right side of a comparison."""

    text: str
    quoted: bool
    """Written as a string: `"70"` is not the number 70."""
    position: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """Holds a term of the form `name operator value`."""

    name: str
    operator: Operator
    value: Value
    position: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Contains:
    """Holds a term that is a single word or string."""

    text: str
    position: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Matches:
    """Holds a term that is a regular expression."""

    pattern: str
    position: int


Term = Comparison | Contains | Matches

_SPACE: Final = re.compile(r"\s*")
_OPERATOR: Final = re.compile(r"==|!=|<=|>=|=|<|>|~")
_NAME: Final = re.compile(r"[^\s=!<>~\"]+")
_VALUE: Final = re.compile(r"[^\s\"]+")


def quoted(text: str) -> str:
    """Quote a string for use in a filter."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def parse(text: str) -> tuple[Term, ...]:
    """The terms of a filter line; none for an empty one.

    Raises:
        FilterError: it can't be understood; the error says where.
    """
    if len(text) > FILTER_CHARS_MAX:
        raise FilterError(
            f"the filter has {len(text):,} characters, but at most {FILTER_CHARS_MAX:,} are allowed",
            text=text,
            position=0,
        )
    return _Parser(text).terms()


class _Parser:
    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0

    def terms(self) -> tuple[Term, ...]:
        terms: list[Term] = []
        self._skip_space()
        while not self._at_end():
            if len(terms) >= TERMS_MAX:
                raise self._error(f"more than {TERMS_MAX} terms")
            terms.append(self._term())
            self._skip_and()
        return tuple(terms)

    def _skip_and(self) -> None:
        """Skip an `and` between two terms. A term must follow it."""
        self._skip_space()
        word = _NAME.match(self._text, self._position)
        if word is None or word[0].lower() not in ("and", "&&"):
            return
        start, self._position = self._position, word.end()
        self._skip_space()
        if self._at_end():
            raise self._error("expected a term after 'and'", start)

    def _term(self) -> Term:
        start = self._position
        first = self._text[start]
        if first == "/":
            return Matches(pattern=self._pattern(), position=start)
        if first == '"':
            return Contains(text=self._string(), position=start)
        name = _NAME.match(self._text, start)
        if name is None:
            raise self._error(f"expected a name or a word before {self._operator_here()!r}")
        if name[0].lower() in ("and", "&&"):
            raise self._error("expected a term before 'and'")
        if name[0].lower() in ("or", "||"):
            raise self._error(
                "'or' is not supported", hint="join terms with and, or use /one|other/ to find either word"
            )
        self._position = name.end()
        self._skip_space()
        operator = _OPERATOR.match(self._text, self._position)
        if operator is None:
            if self._text.startswith("!", self._position):
                raise self._error("'!' is not an operator", hint="write != for 'is not'")
            return Contains(text=name[0], position=start)
        self._position = operator.end()
        self._skip_space()
        word = Operator.EQUAL if operator[0] == "==" else Operator(operator[0])
        return Comparison(name=name[0], operator=word, value=self._value(name[0], word), position=start)

    def _value(self, name: str, operator: Operator) -> Value:
        start = self._position
        if self._at_end():
            raise self._error(f"expected a value after '{name} {operator}'")
        if self._text[start] == '"':
            return Value(text=self._string(), quoted=True, position=start)
        if operator is Operator.MATCHES and self._text[start] == "/":
            return Value(text=self._pattern(), quoted=True, position=start)
        word = _VALUE.match(self._text, start)
        assert word is not None, self._text[start:]
        if _OPERATOR.match(word[0]):
            raise self._error(f"expected a value after '{name} {operator}', not another operator")
        self._position = word.end()
        return Value(text=word[0], quoted=False, position=start)

    def _string(self) -> str:
        return self._enclosed('"', "a closing quote is missing", keep_backslash=False)

    def _pattern(self) -> str:
        return self._enclosed("/", "a closing / is missing", keep_backslash=True)

    def _enclosed(self, mark: str, complaint: str, *, keep_backslash: bool) -> str:
        """Read the text between two delimiters. A backslash escapes a delimiter."""
        start = self._position
        parts: list[str] = []
        position = start + 1
        while position < len(self._text):
            char = self._text[position]
            if char == mark:
                self._position = position + 1
                return "".join(parts)
            if char == "\\" and position + 1 < len(self._text):
                following = self._text[position + 1]
                bare = following == mark or (following == "\\" and not keep_backslash)
                parts.append(following if bare else char + following)
                position += 2
                continue
            parts.append(char)
            position += 1
        raise self._error(complaint, start)

    def _operator_here(self) -> str:
        operator = _OPERATOR.match(self._text, self._position)
        return operator[0] if operator else self._text[self._position]

    def _skip_space(self) -> None:
        space = _SPACE.match(self._text, self._position)
        assert space is not None
        self._position = space.end()

    def _at_end(self) -> bool:
        return self._position >= len(self._text)

    def _error(self, message: str, position: int | None = None, hint: str = EXAMPLES) -> FilterError:
        column = self._position if position is None else position
        return FilterError(message, text=self._text, position=column, hint=hint)


# Matching events against a filter.

SEARCHED_BYTES_MAX: Final = 64 * 1024
"""The most bytes of a payload that words and regular expressions search."""
_PATTERN_BYTES_MAX: Final = 1 << 20
"""The memory that RE2 may use for one pattern. It refuses a pattern that needs more, such as `(x{1000}){1000}`."""

_Test = Callable[[Event], bool]
_ORDERS: Final[dict[Operator, Callable[[Any, Any], bool]]] = {
    Operator.LESS: operator.lt,
    Operator.AT_MOST: operator.le,
    Operator.GREATER: operator.gt,
    Operator.AT_LEAST: operator.ge,
}
_WORDS: Final[dict[str, bool | None]] = {"true": True, "false": False, "null": None}
_NAMES: Final[dict[str, Callable[[Event], str]]] = {
    "device": lambda event: event.device,
    "edge": lambda event: event.edge,
}
_NUMBERS: Final[dict[str, Callable[[Event], int | None]]] = {
    "partition": lambda event: event.partition,
    "offset": lambda event: event.offset,
    "sequence": lambda event: event.sequence,
}


class EventFilter:
    """Matches events against a filter. All of its terms must hold.

    Raises:
        FilterError: The filter can't be parsed.
    """

    def __init__(self, text: str) -> None:
        self.text = text.strip()
        self._tests: list[_Test] = []
        self._field_tests: list[tuple[tuple[str, ...], Callable[[Any], bool]]] = []
        for term in parse(text):
            self._add(term, text)

    def __bool__(self) -> bool:
        """Whether the filter has any terms."""
        return bool(self._tests or self._field_tests)

    def matches(self, event: Event) -> bool:
        """Whether the event passes."""
        for test in self._tests:
            if not test(event):
                return False
        if self._field_tests:
            message = sparkplug.message_of(event)  # decoding costs most, so it comes last and happens once
            value = parsed(event.payload) if message is None else message.values
            is_mapped = event.mapping is not None
            has_other_names = is_mapped or value is MISSING or isinstance(value, list)  # the last are CBOR and SenML
            named = payload_fields(event) if has_other_names else {}
            if value is MISSING and not named.keys() - {WHOLE_PAYLOAD}:
                return False
            for path, holds in self._field_tests:
                found = named.get(".".join(path))
                if not holds(field(value, path) if found is None else found.raw):
                    return False
        return True

    def _add(self, term: Term, text: str) -> None:
        match term:
            case Contains():
                self._tests.append(_contains(term.text))
            case Matches():
                self._tests.append(_matches(_compiled(term.pattern, text, term.position)))
            case Comparison() if term.name in _NAMES:
                self._tests.append(_compare_name(term, text))
            case Comparison() if term.name == "topic":
                self._tests.append(_compare_topic(term, text))
            case Comparison() if term.name in _NUMBERS:
                self._tests.append(_compare_number(term, text))
            case Comparison():
                self._field_tests.append((split_path(term.name), _compare_field(term, text)))


def topic_matches(pattern: list[str], topic: str) -> bool:
    """Whether a topic filter's levels match a topic name (MQTT 5, section 4.7)."""
    if topic.startswith("$") and pattern[0] in ("+", "#"):
        return False
    levels = topic.split("/")
    for position, word in enumerate(pattern):
        if word == "#":
            return True
        if position >= len(levels) or word not in ("+", levels[position]):
            return False
    return len(pattern) == len(levels)


def _contains(text: str) -> _Test:
    """Search the site, the device, the topic and the payload, ignoring case."""
    requested = text.lower()
    wanted_bytes = requested.encode()
    is_ascii = requested.isascii()

    def test(event: Event) -> bool:
        if requested in event.device.lower() or requested in event.topic.lower() or requested in event.edge.lower():
            return True
        payload = event.payload[:SEARCHED_BYTES_MAX]
        if is_ascii:
            return wanted_bytes in payload.lower()
        return requested in payload.decode(errors="replace").lower()

    return test


def _matches(pattern: Any) -> _Test:
    def test(event: Event) -> bool:
        return pattern.search(event.payload[:SEARCHED_BYTES_MAX].decode(errors="replace")) is not None

    return test


def _compiled(pattern: str, text: str, position: int) -> Any:
    options = re2.Options()
    options.max_mem = _PATTERN_BYTES_MAX
    options.log_errors = False
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else str(error)
        raise FilterError(
            f"not a regular expression: {reason}",
            text=text,
            position=position,
            hint="the syntax is RE2's: no look-around, no back-references",
        ) from error


def _compare_name(term: Comparison, text: str) -> _Test:
    get = _NAMES[term.name]
    requested = term.value.text
    if term.operator is Operator.MATCHES:
        pattern = _compiled(requested, text, term.value.position)
        return lambda event: pattern.search(get(event)) is not None
    _only_equality(term, text)
    if requested.endswith("*") and not term.value.quoted:
        start = requested[:-1]
        if term.operator is Operator.NOT_EQUAL:
            return lambda event: not get(event).startswith(start)
        return lambda event: get(event).startswith(start)
    if term.operator is Operator.NOT_EQUAL:
        return lambda event: get(event) != requested
    return lambda event: get(event) == requested


def _compare_topic(term: Comparison, text: str) -> _Test:
    requested = term.value.text
    if term.operator is Operator.MATCHES:
        pattern = _compiled(requested, text, term.value.position)
        return lambda event: pattern.search(event.topic) is not None
    _only_equality(term, text)
    try:
        check_topic_filter(requested)
    except MqttError as error:
        raise FilterError(
            str(error), text=text, position=term.value.position, hint="for example plant/+/temp or plant/#"
        ) from error
    levels = requested.split("/")
    if term.operator is Operator.NOT_EQUAL:
        return lambda event: not topic_matches(levels, event.topic)
    return lambda event: topic_matches(levels, event.topic)


def _compare_number(term: Comparison, text: str) -> _Test:
    get = _NUMBERS[term.name]
    try:
        requested = int(term.value.text)
    except ValueError as error:
        raise FilterError(
            f"{term.name} is a whole number",
            text=text,
            position=term.value.position,
            hint=f"for example {term.name} = 3",
        ) from error
    if term.operator is Operator.MATCHES:
        raise FilterError(
            f"~ is for text; {term.name} is a number",
            text=text,
            position=term.position,
            hint=f"for example {term.name} = {requested}",
        )
    if term.operator is Operator.EQUAL:
        return lambda event: get(event) == requested
    if term.operator is Operator.NOT_EQUAL:
        return lambda event: get(event) != requested
    compare = _ORDERS[term.operator]

    def test(event: Event) -> bool:
        found = get(event)
        return found is not None and compare(found, requested)

    return test


def _compare_field(term: Comparison, text: str) -> Callable[[Any], bool]:
    if term.operator is Operator.MATCHES:
        pattern = _compiled(term.value.text, text, term.value.position)
        return lambda found: isinstance(found, str) and pattern.search(found) is not None
    requested = _literal(term.value)
    if term.operator is Operator.EQUAL:
        return lambda found: _same(found, requested)
    if term.operator is Operator.NOT_EQUAL:
        return lambda found: found is not MISSING and not _same(found, requested)
    compare = _ORDERS[term.operator]
    if isinstance(requested, str):
        return lambda found: isinstance(found, str) and compare(found, requested)
    if requested is None or isinstance(requested, bool):
        raise FilterError(
            f"{term.operator} is for numbers and text",
            text=text,
            position=term.position,
            hint=f"{term.name} = {term.value.text}",
        )
    return lambda found: isinstance(found, (int, float)) and not isinstance(found, bool) and compare(found, requested)


def _same(found: Any, requested: Any) -> bool:
    """Equal and of one kind: true is not 1."""
    if isinstance(found, bool) or isinstance(requested, bool):
        return found is requested
    return bool(found == requested)


def _literal(value: Value) -> Any:
    if value.quoted:
        return value.text
    if value.text in _WORDS:
        return _WORDS[value.text]
    try:
        return int(value.text)
    except ValueError:
        pass
    try:
        number = float(value.text)
    except ValueError:
        return value.text
    return number if math.isfinite(number) else value.text


def _only_equality(term: Comparison, text: str) -> None:
    if term.operator not in (Operator.EQUAL, Operator.NOT_EQUAL):
        raise FilterError(
            f"{term.name} can only be compared with =, != or ~",
            text=text,
            position=term.position,
            hint=f"{term.name} = {term.value.text}",
        )
