"""Defines mappings, with which an operator says how the payloads of some topics are read. It does no I/O."""

import difflib
import fnmatch
import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from operator import itemgetter
from typing import Annotated, Any, Final, Literal, NamedTuple, Self
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator, model_validator
lazy import jsonpath
lazy from jsonpath import JSONPath

from tidegate_values.mapping_fields import ALWAYS_MS, FieldMeaning, Meanings, Since, period_of, start_ms
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import SHARE_PREFIX, check_topic_filter, filter_matches

type _JSONPath = JSONPath  # without this alias, a field of that type would load the lazy import

EVENT_TIME: Final = "$event"
"""As the setting `time`, it makes the values take the event's time, whatever the payload says."""
NO_PLACE: Final = "$none"
"""As the setting `source`, it says that no field of the payload tells sensors apart."""
HARDWARE_ADDRESS: Final = re.compile(r"[0-9a-f]{2}(?:[:-][0-9a-f]{2}){5,7}", re.IGNORECASE)
WITH_ADDRESS: Final = "\0"
"""Before an address, it asks `sensor_name` for any source with that address, whatever stands beside it."""
WHOLE_GATEWAY: Final = "#"
"""The `per_client` of the mapping with this filter also holds under each mapping that leaves it unset."""
LATEST_MS: Final = 2**63

_APPLIED_AFTER_READING: Final = frozenset({"source", "per_client", "fields", "sensors"})
_REMEMBERED_TOPICS_MAX: Final = 100_000
_REMEMBERED_TOPIC_CHARS_MAX: Final = 256
_CONSTANT: Final = re.compile(r"'(.*)'|\"(.*)\"", re.DOTALL)
_OUTSIDE: Final = re.compile(r"\$(topic|key)(\[.*\])?")
_PLAIN_PATH: Final = re.compile(r"[^.\[\]$@*'\"]+(?:\.[^.\[\]$@*'\"]+)*")

_Text = Annotated[str, Field(min_length=1, max_length=1_000)]
_Texts = Annotated[tuple[_Text, ...], Field(max_length=1_000)]
Selector = tuple[str, str | None, str | None, str | None]
_NamesOfSource = dict[tuple[str | None, str | None], list[tuple[int, str]]]
"""The start and the name of each entry, by its device and topic."""


class Reference(NamedTuple):
    """Where a mapping finds one part of a record, such as its name."""

    origin: Literal["record", "payload", "topic", "key", "constant"]
    query: _JSONPath | None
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
    since: Since | None = Field(default=None, description="The time from which it has this name. Unset: always.")

    @property
    def selector(self) -> Selector:
        """The site, topic, device and source."""
        return self.site, self.topic, self.device, self.source

    @property
    def scope(self) -> tuple[Selector, str | None]:
        """The selector and the start. No two entries of a mapping have the same."""
        return self.selector, self.since

    @field_validator("name", "site", "device", "source", mode="before")
    @classmethod
    def _allow_number(cls, given: object) -> object:
        return str(given) if given.__class__ is int else given

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.name.isprintable() or self.name != self.name.strip():
            raise ValueError("a name can't have control characters, or spaces at its ends")
        if self.topic is not None and ("+" in self.topic or "#" in self.topic):
            raise ValueError(f"{self.topic!r} is a filter: give the one topic to which the sensor publishes")
        return self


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
    comma: Literal["decimal", "thousands"] | None = Field(
        default=None, description="What the comma in a text such as 1,234 marks. Unset: such a text gives no number."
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
        default=None,
        description="Whether each MQTT client id on a topic is a sensor. Unset: as in the mapping for #, or else yes, "
        "except for a library's random ids.",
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
    fields: tuple[FieldMeaning, ...] = Field(default=(), max_length=1_000, description="What fields mean.")
    sensors: tuple[NamedSensor, ...] = Field(default=(), description="The names of sensors.")

    @cached_property
    def has_device_in_payload(self) -> bool:
        """Whether the device comes from the payload, which leaves nothing to guess about its source."""
        return any(reference(text).origin in {"record", "payload"} for text in self.device)

    @cached_property
    def only_describes(self) -> bool:
        """Whether all its settings apply after reading, so that a payload is read as if it had no mapping."""
        return bool(self.settings_used) and self.settings_used <= _APPLIED_AFTER_READING

    @cached_property
    def only_names(self) -> bool:
        """Whether it only says which sensor a value belongs to, and changes no value."""
        return self.only_describes and self.settings_used <= {"per_client", "sensors"}

    @cached_property
    def settings_used(self) -> frozenset[str]:
        """The settings that differ from their defaults, apart from `topic`."""
        known = TopicMapping.model_fields
        return frozenset(name for name, field in known.items() if getattr(self, name) != field.default) - {"topic"}

    @cached_property
    def settles_clients(self) -> bool:
        """Whether client ids on its topics need no doubt. `per_client = false` for `#` is only a default."""
        return bool(self.per_client) or (self.per_client is not None and self.topic != WHOLE_GATEWAY)

    @cached_property
    def meanings(self) -> Meanings:
        """The index of `fields`."""
        return Meanings(self.fields)

    def sensor_name(
        self, site: str, topic: str, device: str, sources: Collection[str], time_ms: int = LATEST_MS
    ) -> str | None:
        """Return the name that a sensor has at a time. `sources` has its source with and without words.

        Of the entries that have started, the most specific wins, and then the latest. A source counts more than a
        device, and a device more than a topic.
        """
        if (by_source := self._names.get(site)) is None:
            return None
        for source in (*sorted(sources, key=len, reverse=True), None):
            if names := by_source.get(source):
                for key in ((device, topic), (device, None), (None, topic), (None, None)):
                    if started := [one for one in names.get(key, ()) if one[0] <= time_ms]:
                        return max(started, key=itemgetter(0))[1]
        return None

    def names_start_ms(self, site: str, time_ms: int) -> int:
        """Return the time since which the names at a site have been those of `time_ms`."""
        return period_of(starts_ms, time_ms) if (starts_ms := self.name_starts_ms.get(site)) else ALWAYS_MS

    @cached_property
    def name_starts_ms(self) -> dict[str, list[int]]:
        """The sorted starts of the names at each site that has a dated one."""
        starts_ms: dict[str, set[int]] = {}
        for one in (one for one in self.sensors if one.since):
            starts_ms.setdefault(one.site, {ALWAYS_MS}).add(start_ms(one.since))
        return {site: sorted(some) for site, some in starts_ms.items()}

    @cached_property
    def _names(self) -> dict[str, dict[str | None, _NamesOfSource]]:
        names: dict[str, dict[str | None, _NamesOfSource]] = {}
        for one in reversed(self.sensors):
            addresses = [part for part in (one.source or "").split(",") if HARDWARE_ADDRESS.fullmatch(part)]
            for source in (one.source, *(WITH_ADDRESS + part for part in addresses)):
                of_source = names.setdefault(one.site, {}).setdefault(source, {})
                of_source.setdefault((one.device, one.topic), []).append((start_ms(one.since), one.name))
        return names

    @cached_property
    def _digest(self) -> bytes:
        """Readers hash and compare a mapping for each batch, and it may have tens of thousands of names."""
        return hashlib.sha256(self.model_dump_json().encode()).digest()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicMapping) and self._digest == other._digest

    def __hash__(self) -> int:
        return hash(self._digest)

    def with_settings(self, **settings: Any) -> Self:
        """Return a changed copy, or raise `ConfigError`. `model_copy` would keep the cached properties."""
        return self.parse({name: getattr(self, name) for name in FIELDS} | settings)

    @classmethod
    def parse(cls, settings: Mapping[str, Any]) -> Self:
        """Check the settings of one mapping.

        Raises:
            ConfigError: a setting is unknown or wrong.
        """
        try:
            return cls.model_validate(settings)
        except ValidationError as error:
            raise _explained(error, settings) from None

    def to_dict(self) -> dict[str, Any]:
        """The settings that differ from their defaults, for JSON or TOML."""
        settings = self.model_dump(mode="json", exclude_defaults=True)
        return {
            name: one[0] if isinstance(one, list) and len(one) == 1 and name not in TABLES else one
            for name, one in settings.items()
        }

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

    @field_validator("source")
    @classmethod
    def _check_source(cls, texts: tuple[str, ...]) -> tuple[str, ...]:
        if NO_PLACE in texts and len(texts) > 1:
            raise ValueError(f"{NO_PLACE} says that there is no source, so it can't stand beside a path")
        for text in texts:
            if text != NO_PLACE and reference(text).origin not in {"record", "payload"}:
                raise ValueError(f"{text!r} is not a path in the payload, such as id or $..id. Give it as device")
        return texts

    @field_validator("fields", "sensors", mode="before")
    @classmethod
    def _check_tables(cls, given: object) -> object:
        if isinstance(given, list | tuple):
            return given
        raise ValueError("give a list of tables that each have a name. In TOML, their headings have double brackets")

    @field_validator("fields")
    @classmethod
    def _check_fields(cls, fields: tuple[FieldMeaning, ...]) -> tuple[FieldMeaning, ...]:
        by_scope: dict[object, FieldMeaning] = {}
        for one in fields:
            if by_scope.setdefault(one.scope, one) is not one:
                raise ValueError(f"{one.name!r} is declared twice: put its settings into one entry")
        return fields

    @field_validator("sensors")
    @classmethod
    def _check_sensors(cls, sensors: tuple[NamedSensor, ...], info: ValidationInfo) -> tuple[NamedSensor, ...]:
        topic_filter = info.data.get("topic", "#")
        unique: dict[object, NamedSensor] = {}
        for one in sensors:
            if one.topic is not None and not filter_matches(topic_filter.split("/"), one.topic.split("/")):
                raise ValueError(f"the topic {one.topic!r} of {one.name!r} does not match the filter {topic_filter!r}")
            if (first := unique.setdefault(one.scope, one)).name != one.name:
                raise ValueError(f"one sensor at {one.site!r} can't be named both {first.name!r} and {one.name!r}")
        return tuple(unique.values())

    @field_validator("time_zone")
    @classmethod
    def _check_zone(cls, name: str | None) -> str | None:
        try:
            return name and ZoneInfo(name).key
        except ZoneInfoNotFoundError, ValueError, OSError:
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
TABLES: Final[dict[str, type[BaseModel]]] = {"fields": FieldMeaning, "sensors": NamedSensor}
"""The settings that are lists of entries, each with a name and settings of its own."""


def _explained(error: ValidationError, settings: Mapping[str, Any]) -> ConfigError:
    first = error.errors()[0]
    path, owner, known = [str(part) for part in first["loc"][:1]], "a mapping", FIELDS
    reason = first["msg"].removeprefix("Value error, ")
    hint = "`tidegate manual reference/mapping-settings` lists the settings of a mapping"
    match first["loc"]:
        case (str(table), int(index), *inner) if table in TABLES:
            entry, owner, known = settings[table][index], "the entry", tuple(TABLES[table].model_fields)
            path.append(repr(entry["name"]) if isinstance(entry, dict) and "name" in entry else f"entry {index + 1}")
            path += map(str, inner[:1])
            hint = f"the settings of an entry are {', '.join(known)}"
    if first["type"] == "extra_forbidden":
        reason = f"{owner} has no such setting"
        hint = "".join(f"did you mean {one}?" for one in difflib.get_close_matches(path[-1], known, 1)) or hint
    return ConfigError(": ".join([*path, reason]), hint=hint)


class TopicMappings:
    """All mappings of a gateway. Of two mappings with the same filter, the later one counts."""

    def __init__(self, mappings: Iterable[TopicMapping] = (), unknown: Mapping[str, str] | None = None) -> None:
        self.unknown = unknown or {}
        """The filters whose mapping the reader can't get, each with the reason and the next step."""
        by_filter = {mapping.topic: mapping for mapping in mappings}
        self._mappings = tuple(by_filter[topic] for topic in sorted(by_filter))
        self._by_precedence = [(one.topic.split("/"), one) for one in sorted(self._mappings, key=precedence)]
        self._found: dict[str, TopicMapping | None] = {}
        self._per_client = by_filter[WHOLE_GATEWAY].per_client if WHOLE_GATEWAY in by_filter else None

    def per_client(self, topic: str) -> bool | None:
        """Return whether each client id on a topic is a sensor, or None if that is not declared."""
        return mapping.per_client if (mapping := self.find(topic)) else None

    def why_unknown(self, topic: str) -> str | None:
        """Return why a topic's events have no values, if a mapping that can't be read may apply to them."""
        matching = (why for one, why in self.unknown.items() if filter_matches(one.split("/"), topic.split("/")))
        return self.unknown.get(WHOLE_GATEWAY) or next(matching, None)

    def find(self, topic: str) -> TopicMapping | None:
        """Return the mapping with the most specific filter that matches a topic."""
        try:
            return self._found[topic]
        except KeyError:
            levels = topic.split("/")
        found = next((one for wanted, one in self._by_precedence if filter_matches(wanted, levels)), None)
        if (not found or found.per_client is None) and self._per_client is not None:
            found = (found or TopicMapping(topic=WHOLE_GATEWAY)).with_settings(per_client=self._per_client)
            found.__dict__["settles_clients"] = self._per_client
        if len(self._found) >= _REMEMBERED_TOPICS_MAX:
            self._found.clear()
        if len(topic) <= _REMEMBERED_TOPIC_CHARS_MAX:
            self._found[topic] = found
        return found

    @cached_property
    def named_sources(self) -> dict[tuple[str, str], tuple[str, ...]]:
        """By site and name: the sources and devices of a sensor and of its replacements."""
        named: dict[tuple[str, str], tuple[str, ...]] = {}
        for one in (one for mapping in self._mappings for one in mapping.sensors):
            named[one.site, one.name] = (*named.get((one.site, one.name), ()), one.source or one.device or one.name)
        return named

    def __iter__(self) -> Iterator[TopicMapping]:
        return iter(self._mappings)

    def __len__(self) -> int:
        return len(self._mappings)

    def __bool__(self) -> bool:
        return bool(self._mappings or self.unknown)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicMappings) and (self._mappings, self.unknown) == (other._mappings, other.unknown)

    def __hash__(self) -> int:
        return hash(self._mappings)

    def __reduce__(self) -> tuple[type[TopicMappings], tuple[object, ...]]:
        return TopicMappings, (self._mappings, self.unknown)

    def __repr__(self) -> str:
        return f"TopicMappings({list(self._mappings)!r})"


def mapping_for(topic: str, mappings: TopicMappings | None) -> TopicMapping | None:
    """Return the settings that apply to a topic, also on a gateway without mappings."""
    return mappings.find(topic) if mappings else None


def precedence(mapping: TopicMapping) -> list[int]:
    """At the first level in which two filters differ, a name comes before `+`, and `+` before `#`."""
    return [{"+": 1, "#": 2}.get(level, 0) for level in mapping.topic.split("/")]
