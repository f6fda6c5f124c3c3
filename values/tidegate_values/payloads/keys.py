"""Knows the usual spellings of the keys that describe a measurement: its value, name, time, unit and quality.

Devices repeat the same keys in every message, so the roles of an object's keys are worked out once, as a `Layout`.
"""

import re
from copy import copy
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final

from tidegate_values.payloads.model import NAME_CHARS_MAX


def _ranks(words: str) -> dict[str, int]:
    """The words of one role. Of several keys with that role, the one with the earlier word counts."""
    return {word: rank for rank, word in enumerate(words.split())}


_VALUE: Final = _ranks("value v val values fields presentvalue tagvalue reading measurement data")
_BARE_VALUE: Final = frozenset({"value", "v", "val", "presentvalue", "tagvalue"})
_PLAIN_TIME: Final = """
    timestamp ts time tst t datetime timems timestampms tsms timens timestampns timeus timestampus times timestamps
    unixtime unixtimestamp epoch epochms epochtime utc timeutc timestamputc utctime timeiso
"""
"""These don't say whether a time is that of the measurement or of its arrival."""
_TIME: Final = _ranks(f"""
    sourcetimestamp sourcetime measuredat sampledat observedat recordedat sampletime measurementtime eventtime
    {_PLAIN_TIME} phenomenontime dateobserved date servertimestamp createdat receivedat origin
""")
_LAST_SEEN: Final = _ranks("lastseen")
"""It dates the values only under a mapping, because a tracker may state when it last saw something else."""
_RELATIVE_TIME: Final = _ranks("dt timeoffset offsetms deltat uptime millis age")
_STEP: Final = _ranks("""
    interval intervalms intervals intervalsec intervalseconds sampleinterval samplinginterval samplerate samplingrate
    sampleratehz sampleperiod periodms step stepms dt
""")
_QUALITY: Final = _ranks("quality q qc qual qualitycode opcquality dataquality tagquality valid isvalid success")
_STATUS: Final = _ranks("statuscode status")
_UNIT: Final = _ranks("unit units u uom unitofmeasure unitofmeasurement engineeringunit engineeringunits engunit eu")
_TAGS: Final = _ranks("tags labels dimensions")
_HEADER: Final = _ranks(
    "header meta metadata deviceinfo enddeviceids device source sensor asset origin topic gatewayids"
)
_PROPERTIES: Final = _ranks("properties attributes meta metadata")
_COLUMNS: Final = _ranks("columns cols header headers fields names dsnames keys tags labels")

_DEVICE: Final = _ranks("""
    deveui deviceeui eui deviceid devid mac macaddress imei serialnumber serialno serial sn deviceserial devicesn
    device dev devicename devname thingid thingname thing
""")
_SENSOR: Final = _ranks("""
    sensor node asset machine meter station equipment probe tag point datapoint metric measurement measurand parameter
    param variable property obis signal item alias propertyalias path tagpath fqn
""")
_ASSET: Final = _ranks("""
    pump motor tank valve boiler freezer fridge chiller compressor turbine oven fan robot inverter battery panel cabinet
    charger connector vehicle truck beacon module plc controller unit slave server publisher datasetwriter channel
    resource collection room zone line site
""")
"""With `_id` or `_name`, these name a sensor. Alone, they are often a state: `{"fan": "auto"}`."""
_NAME: Final = _ranks("id key name n label")
_PLACE: Final = _ranks("""
    model type kind quantity group source host channel ch address addr register reg slave port index idx phase line
    axis location room zone area floor topic instance objecttype objectinstance pin input output oid ioa
""")
_WEAK_PLACE: Final = frozenset({"type", "kind", "source", "quantity", "area", "input", "output"})
"""Under these places, a number is more often a state or a measurement than a name."""
_NOT_A_SENSOR: Final = _ranks("""
    message msg uplink downlink event request req response trace span correlation transaction session packet frame
    deduplication record row sample reading batch order job recipe operator user shift lot product program part cycle
    run boot sequence seq type schema error alarm status state mode command cmd client file version firmware bss ss
    display profile
""")
"""A key such as `order_id` names something that passes while the sensor stays."""
_REMARK: Final = _ranks("""
    state status mode event message msg error reason cause source note comment description raw data payload hex crc
    context level severity result direction trend alarm type datatype valuetype messagetype text condition
    seq sequence count counter min max rssi snr battery
""")
"""Keys whose content varies between the samples of one sensor."""
_RADIO: Final = frozenset({"rssi", "snr", "lorasnr"})
_AIR_OR_SIGNAL: Final = re.compile(r"pm[0-9]|co2|voc|aqi|iaq|air|rssi|signal|snr")
_NAMING_END: Final = re.compile(r"(.+?)(?:[-_ ](?i:ids?|name)|(?<=[a-z0-9])(?:Id|ID|Name))")
_KIND_END: Final = re.compile(r"(?i:sensor|measurement|reading|metric|signal|parameter)[-_ ]?(?i:type|kind)")
_UNIT_END: Final = re.compile(r"(.{3,}?)(?:[-_ ](?i:units?|uom)|(?<=[a-z0-9])Units?)")
_TIME_START: Final = re.compile(r"[0-9]{4}[-0-9]{6}")
_LAST_WORD: Final = re.compile(r"[A-Z]?[a-z]+$")
_SEPARATORS: Final = re.compile(r"[\W_]+")

_ALL_WORDS: Final = frozenset().union(
    _LAST_SEEN,
    _VALUE, _TIME, _RELATIVE_TIME, _STEP, _QUALITY, _STATUS, _PROPERTIES, _UNIT, _TAGS, _HEADER, _COLUMNS, _DEVICE,
    _NAME, _PLACE, _REMARK, _RADIO, ("p", "pf", "i", "a", "from"),
)  # fmt: skip

_SPELLED_CHARS_MAX: Final = 64
_REMEMBERED_CHARS_MAX: Final = 1_000_000


@lru_cache(maxsize=20_000)
def _short_spelling_of(key: str) -> str:
    return _SEPARATORS.sub("", key).lower()


def spelling_of(key: str) -> str:
    """The key without case and separators, so that `device_id` and `deviceId` are the same. A long key has none."""
    return _short_spelling_of(key) if len(key) <= _SPELLED_CHARS_MAX else ""


def ends_in_place(key: str) -> bool:
    """Whether a key is like `measurementChannel`."""
    return _last_word(key) in _PLACE


def ends_in_remark(key: str) -> bool:
    """Whether a key is like `stop_reason`."""
    return _last_word(key) in _REMARK and not ends_in_place(key)


def _last_word(key: str) -> str:
    word = _LAST_WORD.search(key[-_SPELLED_CHARS_MAX:])
    return word[0].lower() if word else ""


def _may_have_role(key: object) -> bool:
    return not isinstance(key, str) or len(key) > _SPELLED_CHARS_MAX or _short_key_may_have_role(key)


@lru_cache(maxsize=50_000)
def _short_key_may_have_role(key: str) -> bool:
    word = spelling_of(key)
    return (
        word in _ALL_WORDS
        or "\0" in key
        or _stem(word) in _SENSOR
        or bool(_NAMING_END.fullmatch(key) or _UNIT_END.fullmatch(key) or _KIND_END.fullmatch(key))
        or bool(_TIME_START.match(key) or _AIR_OR_SIGNAL.match(word))
    )


def _stem(word: str) -> str:
    return word.removesuffix("id").removesuffix("name")


def _spellings(keys: tuple[str, ...]) -> dict[str, str]:
    """Spell the keys. A letter that stands for an electrical quantity or a temperature gets no spelling."""
    spelled = {key: spelling_of(key) for key in keys}
    letters = {"q", "u"} if "p" in spelled or "pf" in spelled else set()
    if "V" not in spelled or not spelled.keys() & {"T", "TS", "ID"} or spelled.keys() & {"I", "A", "P"}:
        letters |= {"V", "T", "Q", "U", "N"}
    return spelled | dict.fromkeys(letters & spelled.keys(), "")


class Layout:
    """The keys of an object by their roles, each with the most telling key first."""

    def __init__(self, keys: tuple[Any, ...]) -> None:
        self.is_clean = all(key.__class__ is str and "\0" not in key and len(key) <= NAME_CHARS_MAX for key in keys)
        """If not, read the object that `cleaned` returns."""
        spelled = _spellings(keys) if self.is_clean else {}

        def having(ranks: dict[str, int]) -> tuple[str, ...]:
            found = [(ranks[word], key) for key, word in spelled.items() if word in ranks]
            return tuple(key for _, key in sorted(found))

        self.key_chars_max = max([_SPELLED_CHARS_MAX, *map(len, spelled)])
        self.values = having(_VALUE)
        self.bare_value = next((key for key in self.values if spelled[key] in _BARE_VALUE), None)
        """The key of the one value that a unit or quality in the same object describes."""

        self.times, self.plain_times = having(_TIME), having(_ranks(_PLAIN_TIME))
        self.sure_times = tuple(key for key in self.times if spelled[key] != "createdat")
        """What was created may be the reading, or a job or a device that is much older."""
        self.relative_times, self.last_seen = having(_RELATIVE_TIME), having(_LAST_SEEN)
        self.steps = having(_STEP)
        self.has_time_as_key = any(map(_TIME_START.match, spelled))
        self.columns = having(_COLUMNS)
        self.table_keys = (*self.times, *self.columns, *(key for key in self.values if key != self.bare_value))
        """The keys under which a list makes the object a table."""

        self.qualities = having(_QUALITY)
        self.statuses = having(_STATUS)
        self.properties = having(_PROPERTIES)
        """The keys of objects that may hold the quality."""
        self.has_quality = bool(self.qualities or self.statuses or self.properties)
        self.may_rate_air_or_signal = any(map(_AIR_OR_SIGNAL.match, spelled.values()))
        self.units = having(_UNIT)
        self.field_units = tuple((spelling_of(end[1]), key) for key in spelled if (end := _UNIT_END.fullmatch(key)))
        """The start of the names that a key such as `TempUnit` describes, and that key."""
        self.has_descriptions = self.has_quality or bool(self.units or self.field_units)

        self.tags = having(_TAGS)
        self.headers = having(_HEADER)
        self.devices = having(_DEVICE)
        self.names = having(_NAME)
        stems = {key: spelling_of(end[1]) for key in spelled if (end := _NAMING_END.fullmatch(key))}
        stems |= {key: _stem(word) for key, word in spelled.items() if _stem(word) in _SENSOR}
        sensors = [key for key, stem in stems.items() if stem not in _NOT_A_SENSOR and key not in self.devices]
        self.sensors = tuple(sorted(sensors, key=lambda key: (spelled[key], key)))
        """Keys such as `sensor`, `pumpId` and `tag_name`."""
        self.guessed = {key: stems[key] for key in sensors if stems[key] not in _SENSOR and stems[key] not in _ASSET}
        """Those of `sensors` that may as well name what the sensor is working on, with their stems."""
        self.is_radio = not _RADIO.isdisjoint(spelled.values())
        self.places = (
            *(key for key in having(_PLACE) if not (self.is_radio and spelled[key] in {"channel", "ch"})),
            *sorted(filter(_KIND_END.fullmatch, spelled)),
        )
        """Keys such as `channel`, which tell records apart, but may also change for one sensor."""
        self.weak_places = tuple(key for key in self.places if spelled[key] in _WEAK_PLACE)
        self.has_sender = "from" in spelled
        naming = (*self.devices, *self.sensors, *self.names, *self.places, *self.tags, *self.headers)
        naming += ("from",) if self.has_sender else ()
        self.has_names = bool(naming)
        self.naming_fields = itemgetter(*naming) if naming else None

        # Whether `read_flat` needs only `times` and the names, if no member is a container.
        self.has_plan = self.is_clean and not (
            self.has_descriptions or self.has_time_as_key or self.times != self.sure_times
        )
        self._known = {
            *self.values,
            *self.times,
            *self.qualities,
            *self.units,
            *self.names,
            *self.places,
            *stems,
            *having(_REMARK),
        }

    def unknown_in(self, members: dict[str, Any]) -> list[str]:
        """The keys that no rule knows. They hold measurements, or name a sensor in an unusual way."""
        return [key for key in members if key not in self._known]


class _Layouts(dict[tuple[Any, ...], Layout]):
    """Remembers the layouts by their keys, in bounded memory. Objects that differ only in measurements share one."""

    _chars = 0

    def __missing__(self, keys: tuple[Any, ...]) -> Layout:
        telling = tuple(filter(_may_have_role, keys))
        layout = self[telling] if len(telling) < len(keys) else Layout(keys)
        if layout.is_clean:
            self._chars += 100 + sum(map(len, keys)) + 8 * len(keys)
            if self._chars > _REMEMBERED_CHARS_MAX:
                self._chars = 0
                self.clear()
            else:
                self[keys] = layout
        return layout


LAYOUTS: Final = _Layouts()
"""`LAYOUTS[tuple(members)]` is the layout of an object."""
NO_ROLES: Final = Layout(())
"""The layout of any object if guessing is turned off."""


@lru_cache(maxsize=1_000)
def with_time(layout: Layout, key: str) -> Layout:
    """Return a layout in which a further key is a time, after the usual ones."""
    own = copy(layout)
    own.times, own.sure_times = (*layout.times, key), (*layout.sure_times, key)
    return own


def cleaned(members: dict[Any, Any]) -> dict[str, Any]:
    """Return the members whose keys can be part of a name. CBOR allows any key, and SQL allows no NUL."""
    usable = (
        (str(key).replace("\0", "\\x00"), raw)
        for key, raw in members.items()
        if key.__class__ is str or (key.__class__ is int and key.bit_length() <= 64)
    )
    return {key: raw for key, raw in usable if len(key) <= NAME_CHARS_MAX}
