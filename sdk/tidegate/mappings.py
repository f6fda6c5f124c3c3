"""Defines mappings, with which an operator says how the payloads of some topics are read. It does no I/O."""

from __future__ import annotations

import difflib
import fnmatch
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple, Self
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator, model_validator

from tidegate.errors import ConfigError
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import SHARE_PREFIX, check_topic_filter, filter_matches

if TYPE_CHECKING:
    from jsonpath import JSONPath

EVENT_TIME: Final = "$event"
"""As the setting `time`, it makes the values take the event's time, whatever the payload says."""
NO_PLACE: Final = "$none"
"""As the setting `source`, it says that no field of the payload tells sensors apart."""

_REMEMBERED_TOPICS_MAX: Final = 100_000
_REMEMBERED_TOPIC_CHARS_MAX: Final = 256
_CONSTANT: Final = re.compile(r"'(.*)'|\"(.*)\"", re.DOTALL)
_OUTSIDE: Final = re.compile(r"\$(topic|key)(\[.*\])?")
_PLAIN_PATH: Final = re.compile(r"[^.\[\]$@*'\"]+(?:\.[^.\[\]$@*'\"]+)*")

_Text = Annotated[str, Field(min_length=1, max_length=1_000)]
_Texts = Annotated[tuple[_Text, ...], Field(max_length=1_000)]


class Reference(NamedTuple):
    """Where a mapping finds one part of a record, such as its name."""

    origin: Literal["record", "payload", "topic", "key", "constant"]
    query: JSONPath | None
    text: str
    """The constant, or else the reference as the operator wrote it."""


@lru_cache(maxsize=10_000)
def reference(text: str) -> Reference:
    """Parse a reference, or raise `ValueError`."""
    if constant := _CONSTANT.fullmatch(text):
        return Reference("constant", None, constant[1] or constant[2] or "")
    if outside := _OUTSIDE.fullmatch(text):
        if outside[1] == "topic":
            return Reference("topic", _compiled(f"${outside[2] or '[*]'}", text), text)
        return Reference("key", _compiled(f"${outside[2] or '[-1]'}", text), text)
    if text.startswith("$"):
        return Reference("payload", _compiled(text, text), text)
    if _PLAIN_PATH.fullmatch(text):  # its names may have characters that JSONPath allows only in brackets
        escaped = [name.replace("\\", "\\\\") for name in text.split(".")]
        query = "".join(f"['{name}',{int(name)}]" if name.isdecimal() else f"['{name}']" for name in escaped)
    else:
        query = text[1:] if text.startswith("@") else text if text.startswith("[") else f".{text}"
    return Reference("record", _compiled(f"${query}", text), text)


def _compiled(query: str, written: str) -> JSONPath:
    import jsonpath  # noqa: PLC0415 # most gateways have no mapping, and the import is slow

    try:
        compiled = jsonpath.compile(query, strict=True)
    except (jsonpath.JSONPathError, RecursionError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"{written!r} is not a JSONPath ({reason}). Examples are $.items[*], tags.name and ['a-b'].c"
        ) from None
    assert isinstance(compiled, jsonpath.JSONPath), "RFC 9535 has no compound queries"
    return compiled


@lru_cache(maxsize=10_000)
def name_pattern(patterns: tuple[str, ...]) -> re.Pattern[str]:
    """Compile `keep` or `ignore`. A pattern matches a field's name, and all the fields inside that field."""
    literal = [pattern.replace("[", "[[]") for pattern in patterns]
    return re.compile("|".join(fnmatch.translate(one + end) for one in literal for end in ("", "[./]*")) or "(?!)")


class NamedSensor(BaseModel):
    """Gives a sensor a name at one site. A second entry with the same name is the sensor's replacement."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(min_length=1, max_length=256, description="The name, which becomes the sensor's device.")
    site: _Text = Field(description="The site's name.")
    topic: _Text | None = Field(default=None, description="The sensor's topic. Unset: any of the mapping's.")
    device: _Text | None = Field(default=None, description="Its client id, or the device that is mapped. Unset: any.")
    source: _Text | None = Field(default=None, description="The source that its payloads state. Unset: any.")


class TopicMapping(BaseModel):
    """How to read the payloads of the topics that match one filter. The built-in rules decide what is unset."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    topic: _Text = Field(examples=["plant/+/data"], description="The MQTT topic filter.")
    records: _Text | None = Field(
        default=None, examples=["$.items[*]"], description="A JSONPath that selects the records. Unset: the payload."
    )
    columns: _Texts = Field(
        default=(),
        examples=[["time", "celsius"]],
        description="The names of the columns, if each line of the payload is a record of separated values.",
    )
    separator: str | None = Field(
        default=None,
        min_length=1,
        max_length=1,
        examples=[";"],
        description="What separates the columns. Unset: a comma.",
    )
    device: _Texts = Field(
        default=(),
        examples=[["$topic[1]"]],
        description="Where a record's device is: a path, $topic[N] or $key. Several are joined with '/'.",
    )
    source: _Texts = Field(
        default=(),
        examples=[["id"]],
        description="Where the fields are that tell the sensors of a topic apart. $none: no field does.",
    )
    per_client: bool | None = Field(
        default=None, description="Whether each MQTT client on a topic is a sensor. Unset: if they keep taking turns."
    )
    name: _Texts = Field(
        default=(),
        examples=[["tag"]],
        description="Where a record's name is: a path, $topic[N] or $key. Several are joined with '/'.",
    )
    value: _Text | None = Field(
        default=None, examples=["reading"], description="Where a record's value is, or the object with its values."
    )
    value_names: _Text | None = Field(
        default=None, examples=["$.header[*].name"], description="Where the names are, if the value is a list."
    )
    time: _Text | None = Field(
        default=None, examples=["measured"], description="Where a record's time is. $event: use the event's time."
    )
    time_zone: _Text | None = Field(
        default=None, examples=["Europe/Berlin"], description="The time zone of times that state none."
    )
    time_format: _Text | None = Field(
        default=None,
        examples=["%d.%m.%Y %H:%M:%S"],
        description="The strptime format of times that are neither Unix times nor ISO 8601.",
    )
    time_offset: _Text | None = Field(
        default=None, examples=["dt"], description="Where a number is that is added to a record's time."
    )
    time_step: _Text | None = Field(
        default=None, examples=["interval"], description="Where the time between two records of a list is."
    )
    time_unit: Literal["s", "ms", "us"] = Field(default="s", description="The unit of time_offset and time_step.")
    unit: _Text | None = Field(
        default=None, examples=["'kWh'"], description="Where a record's unit is, or the unit in single quotes."
    )
    quality: _Text | None = Field(
        default=None, examples=["state"], description="Where a record's quality is. 'good' in quotes: always good."
    )
    quality_codes: Literal["opc-da", "opc-ua"] | None = Field(
        default=None, description="What a number as the quality means. Unset: an OPC code, where 0 is bad."
    )
    good: _Texts = Field(
        default=(), examples=[["2", "3"]], description="The contents of quality that mean good. All others mean bad."
    )
    keep: _Texts = Field(
        default=(), examples=[["object.*"]], description="Keep only the fields with these names. * matches any text."
    )
    ignore: _Texts = Field(
        default=(), examples=[["rssi"]], description="Leave out the fields with these names. * matches any text."
    )
    guess: bool = Field(default=True, description="Whether the built-in rules guess what the mapping leaves unset.")
    sensors: tuple[NamedSensor, ...] = Field(default=(), description="The names of sensors.")

    @cached_property
    def names_the_sensor(self) -> bool:
        """Whether nothing is left to guess about a payload's source."""
        is_in_payload = any(reference(text).origin in {"record", "payload"} for text in self.device)
        return is_in_payload or bool(self.source) or not self.guess

    def sensor_name(self, site: str, topic: str, device: str, sources: Collection[str]) -> str | None:
        """Return the name that the operator has given a sensor. `sources` has its source with and without words."""
        for one in self.sensors:
            if one.site == site and one.topic in (None, topic) and one.device in (None, device):
                if one.source is None or one.source in sources:
                    return one.name
        return None

    @classmethod
    def parse(cls, settings: Mapping[str, Any]) -> Self:
        """Check the settings of one mapping.

        Raises:
            ConfigError: a setting is unknown or wrong.
        """
        try:
            return cls.model_validate(settings)
        except ValidationError as error:
            first = error.errors()[0]
            name = str(first["loc"][0]) if first["loc"] else ""
            reason = first["msg"].removeprefix("Value error, ")
            hint = "`tidegate manual reference/payloads` lists the settings of a mapping"
            if first["type"] == "extra_forbidden":
                reason = "a mapping has no such setting"
                hint = "".join(f"did you mean {one}?" for one in difflib.get_close_matches(name, FIELDS, 1)) or hint
            raise ConfigError(f"{name}: {reason}" if name else reason, hint=hint) from None

    def to_dict(self) -> dict[str, Any]:
        """The settings that differ from their defaults, for JSON or TOML."""
        settings = self.model_dump(mode="json", exclude_defaults=True)
        return {name: one[0] if isinstance(one, list) and len(one) == 1 else one for name, one in settings.items()}

    @field_validator("columns", "device", "source", "name", "keep", "ignore", mode="before")
    @classmethod
    def _allow_one(cls, given: object) -> object:
        return (given,) if isinstance(given, str) else given

    @field_validator("good", mode="before")
    @classmethod
    def _allow_codes(cls, given: object) -> object:
        codes = given if isinstance(given, list | tuple) else [given]
        return [str(one).lower() if isinstance(one, int) else one for one in codes]

    @field_validator("topic")
    @classmethod
    def _check_topic(cls, topic: str) -> str:
        try:
            check_topic_filter(topic)
        except MalformedPacketError as error:
            raise ValueError(str(error)) from None
        if topic.startswith(SHARE_PREFIX):
            raise ValueError(f"{topic!r} is a shared subscription: give only its filter")
        return topic

    @field_validator("records")
    @classmethod
    def _check_records(cls, text: str | None) -> str | None:
        if text is not None and reference(text).origin not in {"record", "payload"}:
            raise ValueError(f"{text!r} is not a path in the payload, such as $.items[*]")
        return text

    @field_validator("device", "name", "value", "value_names", "time", "time_offset", "time_step", "unit", "quality")
    @classmethod
    def _check_references(cls, given: str | tuple[str, ...] | None) -> str | tuple[str, ...] | None:
        for text in (given,) if isinstance(given, str) else given or ():
            if text != EVENT_TIME:
                reference(text)
        return given

    @field_validator("time_zone")
    @classmethod
    def _check_zone(cls, name: str | None) -> str | None:
        try:
            return name and ZoneInfo(name).key
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(f"{name!r} is not a time zone, such as Europe/Berlin or UTC") from None

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        if EVENT_TIME in (
            *self.device,
            *self.name,
            self.value,
            self.value_names,
            self.time_offset,
            self.time_step,
            self.unit,
            self.quality,
        ):
            raise ValueError(f"only the setting time can be {EVENT_TIME}")
        if self.time_step is not None and self.records is None:
            raise ValueError("time_step needs records, which selects the elements of a list, such as $.values[*]")
        if self.value_names is not None and self.value is None:
            raise ValueError("value_names needs value, which selects the list")
        if self.good and (self.quality is None or self.quality_codes is not None):
            raise ValueError("good needs quality, and replaces quality_codes")
        if self.separator is not None and (not self.columns or self.separator in '"\r\n'):
            raise ValueError("separator needs columns, and can't be a quote or a line break")
        return self


FIELDS: Final = tuple(TopicMapping.model_fields)


class TopicMappings:
    """All mappings of a gateway. Of two mappings with the same filter, the later one counts."""

    def __init__(self, mappings: Iterable[TopicMapping] = ()) -> None:
        by_filter = {mapping.topic: mapping for mapping in mappings}
        self._mappings = tuple(by_filter[topic] for topic in sorted(by_filter))
        self._by_precedence = sorted(((one.topic.split("/"), one) for one in self._mappings), key=_precedence)
        self._found: dict[str, TopicMapping | None] = {}

    def find(self, topic: str) -> TopicMapping | None:
        """Return the mapping with the most specific filter that matches a topic."""
        try:
            return self._found[topic]
        except KeyError:
            levels = topic.split("/")
        found = next((one for wanted, one in self._by_precedence if filter_matches(wanted, levels)), None)
        if len(self._found) >= _REMEMBERED_TOPICS_MAX:
            self._found.clear()
        if len(topic) <= _REMEMBERED_TOPIC_CHARS_MAX:
            self._found[topic] = found
        return found

    def __iter__(self) -> Iterator[TopicMapping]:
        return iter(self._mappings)

    def __len__(self) -> int:
        return len(self._mappings)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicMappings) and self._mappings == other._mappings

    def __hash__(self) -> int:
        return hash(self._mappings)

    def __reduce__(self) -> tuple[type[TopicMappings], tuple[tuple[TopicMapping, ...]]]:
        return TopicMappings, (self._mappings,)

    def __repr__(self) -> str:
        return f"TopicMappings({list(self._mappings)!r})"


def _precedence(entry: tuple[list[str], TopicMapping]) -> list[int]:
    """At the first level in which two filters differ, a name comes before `+`, and `+` before `#`."""
    return [{"+": 1, "#": 2}.get(level, 0) for level in entry[0]]
