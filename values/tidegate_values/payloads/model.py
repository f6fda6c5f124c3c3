"""What is read from a payload, and the limits on it."""

from collections.abc import Collection, Container, Iterable, Sequence
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

from tidegate_values.mapping_fields import Kind, Meaning
from tidegate_values.mappings import WITH_ADDRESS
from tidegate_wire.sparkplug.message import Metric, Quality

VALUES_MAX: Final = 10_000
LEVELS_MAX: Final = 32
NAME_CHARS_MAX: Final = 512
PAYLOAD_BYTES_MAX: Final = 4 * 1024 * 1024
TEXT_CHARS_MAX: Final = 80
"""A longer payload that is only text is a log line or a document, and not a value."""
WORD_CHARS_MAX: Final = 200
LAG_MS_MIN: Final = 28 * 60_000
"""A time is far off from half an hour on, less what an ordinary clock may be wrong by."""
WHOLE_PAYLOAD: Final = "value"
"""The name of a payload that is a single value."""

ProblemKind = Literal[
    "ambiguous", "quality", "document", "limit", "mapping", "clock", "malformed",
    "hint", "waveform", "time", "number", "unreadable",
]  # fmt: skip


class Value(NamedTuple):
    """One named value of an event."""

    name: str
    """A path such as `motor.rpm` or `phases.0`, a record's name, or `DEVICE/METRIC`. A bare payload is `value`."""
    number: float | None
    """The finite number to plot or average: 1 for `true` or `ON`. None if there is none, or the quality is not good."""
    time_ms: int
    """The time that the payload gives the value, or else that of the event. It lies in the years 1970 to 2099."""
    quality: Quality
    raw: str | int | float | bool | None
    """The value as the device sent it. Bytes are in hexadecimal."""
    unit: str | None = None
    metric: Metric | None = None
    """The Sparkplug B metric that the value comes from."""

    @property
    def device(self) -> str | None:
        """The device that a mapping gives the value, in place of the event's. It is not an element of the tuple."""
        return None

    @property
    def meaning(self) -> Meaning | None:
        """What a mapping declares about the value's field. It is not an element of the tuple either."""
        return None

    @property
    def kind(self) -> Kind:
        """Whether a mapping declares the value's field to be a state or a counter."""
        return "measurement" if self.meaning is None else self.meaning.kind

    @property
    def word(self) -> str | None:
        """The value as a state: what the device sent, as a text. None if that is null or empty, or is not good."""
        raw = self.raw
        if raw is None or self.quality != "good":
            return None
        if isinstance(raw, str):
            return raw.strip()[:WORD_CHARS_MAX] or None
        return str(raw).lower() if isinstance(raw, bool) or self.number is None else repr(float(raw)).removesuffix(".0")


Elements = tuple[str, float | None, int, Quality, Any, str | None, Metric | None]
"""The elements of a `Value`, for a reader that unpacks them."""


class DeviceValue(Value):
    """A value with a device. Programs unpack the seven elements of a value, so the device can't be an eighth."""

    device: str = ""


class Problem(NamedTuple):
    """A reason why some numbers of a payload are not among its values, or lack their own time."""

    kind: ProblemKind
    detail: str
    """A whole sentence. It may quote the names in the payload."""

    @property
    def needs_attention(self) -> bool:
        """Whether readings are missing or misdated, which a mapping or the device's firmware can repair."""
        return self.kind not in {"hint", "waveform", "time", "number", "unreadable"}


class Source(NamedTuple):
    """The fields with which a whole payload names its sensor."""

    text: str
    id: str
    """The text without the words that may be a setting, a state or an optional name."""
    is_address: bool = False
    """Whether the id is a hardware address, beside which the text has at most a name and a model."""
    paths: tuple[tuple[tuple[str, ...], bool], ...] = ()
    """The keys that lead to each part of the text, and whether that part is in the id."""

    @property
    def spellings(self) -> tuple[str, ...]:
        """The texts by which a mapping may name the sensor."""
        return (self.text, self.id, WITH_ADDRESS + self.id) if self.is_address else (self.text, self.id)


class SampleList(NamedTuple):
    """A list whose records have times."""

    name: str
    wrapper: str
    """A key such as `values` that holds the records' fields, and is not in their names. It may be empty."""
    has_times: bool
    """Whether any of the times is usable."""
    is_ahead: bool
    """Whether a time lies in the future, as in a forecast."""


class Withheld(NamedTuple):
    """A value that is left out because nothing tells its sensor or its moment. Its name and its time are guesses."""

    name: str
    time_ms: int
    device: str | None


NO_SOURCE: Final = Source("", "")
_NAME_AND_RAW: Final = itemgetter(0, 4)


Columns = tuple[object, Collection[Any], Collection[Any], int]
"""A key for the names, units and qualities of some values. Then their raw values, their numbers and their time."""


class PayloadValues:
    """The values of one event, and what else was learned from its payload."""

    values: list[Value]
    problems: tuple[Problem, ...] = ()
    """At most one of each kind."""
    source_fields: Source = NO_SOURCE
    doubt: str = ""
    """Fields that may either name a sensor or count messages, as `id=41`. Only a sensor's name keeps returning."""
    display_name: str = ""
    """The name to show for the sensor, if the mapping's `display_name` finds one in the payload."""
    is_mapped: bool = False
    has_objects: bool = False
    """Whether the payload has objects inside it."""
    has_loose_unit: bool = False
    """Whether an object has a unit, and no value that this surely describes."""
    guessed_quality: str = ""
    """The key whose content the built-in rules have taken for a quality that is not good."""
    lag_ms: int = 0
    """If all times in the payload are far off, how far the nearest one lies before the event's. `Clocks` judges it."""
    unused_times: tuple[str, list[object]] | None = None
    """The name of the first object whose fields for a time don't date its values, and the contents of those fields."""
    lists: Sequence[SampleList] = ()
    withheld: Sequence[Withheld] = ()
    is_json: bool = False
    """True if the whole payload is strict JSON, without NaN or a trailing NUL. False may also mean "not checked"."""

    def __init__(self, values: list[Value]) -> None:
        self.values = values

    def without(self, names: Container[str], kept: Container[str]) -> list[Value]:
        """Return the values, except those whose names are in `names` and not in `kept`."""
        return [one for one in self.values if one[0] not in names or one[0] in kept]

    def raw_items(self) -> Iterable[tuple[str, Any]]:
        """Return the name and the raw value of each value."""
        return map(_NAME_AND_RAW, self.values)

    def elements(self) -> Iterable[Elements]:
        """Return the elements of each value."""
        return self.values

    def columns(self) -> Columns | None:
        """Return the values as columns, if all have one time, and none is a Sparkplug B metric."""
        if not self.values or self.values[0].metric:
            return None
        names, numbers, times_ms, qualities, raws, units, metrics = zip(*self.values)  # noqa: B905 # a keyword is slow
        if any(metrics) or len(set(times_ms)) > 1:
            return None
        return (names, units, qualities), raws, numbers, times_ms[0]

    @property
    def source(self) -> str:
        """The sensor that the payload as a whole names."""
        return self.source_fields.text

    @source.setter
    def source(self, text: str) -> None:
        self.source_fields = Source(text, text)
