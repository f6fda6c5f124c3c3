"""Defines an edge's status report: whether it is online, its backlog and its counters.

The report is a retained uplink message on the topic `presence`. The bridge writes it unchanged to `tidegate.edges`,
where monitors read it. The edge's last will is a report with only `online: false`, so readers also keep the last full
report.

Reports are frequent only while a monitor is watching:

monitor --Watch, in tidegate.watches--> every bridge --Call--> edge --StatusReport, every few seconds--> ...

`Watch` and `Call` carry a duration and not an end time. So clocks need not agree, and the watch of a monitor that has
crashed soon ends.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self

from tidegate_wire.uplink.card_life import WEAR_KNOWN_AFTER_MS, card_life_years
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, strings, to_json
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.upgrade import UpgradeReport

STATUS_REPORT_BYTES_MAX: Final = 32 * 1024
"""The largest report, which holds 200 devices with ids of about 60 bytes, and a dozen streams.

A larger one leaves devices out.
"""

DEVICES_MAX: Final = 200
"""The most devices in one report. They fill a screen or two, and cost 20 kB on an uplink that may be slow."""

_LEFT_OUT_IF_EMPTY: Final = (
    *("policy_trouble", "policy_note", "readings_trouble", "refused_streams", "overridden_settings", "tries_readings"),
    *("budget_delay_ms", "disk_trouble", "volatile_storage", "evicted_messages", "evicted_sessions"),
    *("checks", "check_trouble", "resends", "brief", "clock_step_ms", "stopped_topics", "is_retired", "open_listeners"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamStatus:
    """One stream of an edge's event log."""

    name: str
    stored: int
    """Events stored since the log was made: the last sequence, since the first is 1."""
    freed: int
    """How many events have left the log, because the core has them or they were recorded as lost."""
    complete_ms: int | None = None
    """If events wait: every event of this stream that was received before this time has left the log."""
    filtered: int = 0
    """Events that report by exception has left out since the log was made. They have no sequence."""
    deadband_ms: int | None = None
    """For how long the edge leaves out unchanged events: 0 without a deadband, or -1 without `interval_s_max`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StuckBatch:
    """A batch that does not get through. The edge sends it ever more rarely, and its stream waits for it."""

    stream: str
    first_sequence: int
    size_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceStatus:
    """The status of one device since the edge started."""

    name: str
    """MQTT client id."""
    connected: bool
    events: int
    last_event_time_ms: int
    """The event time of the device's last event (Unix time)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusReport:
    """An edge's status. Fields that an older edge does not report are None or 0."""

    edge: str
    online: bool
    session: str = ""
    time_ms: int = 0
    """When the edge wrote this (Unix time)."""
    backlog_events: int = 0
    backlog_bytes: int = 0
    """The bytes of the event log's file that are in use."""
    backlog_drain_ms: int | None = None
    """How long the backlog will take to drain, by estimate; None if that is unknown, or if it does not shrink."""
    oldest_event_time_ms: int | None = None
    lost_events: int = 0
    """Events that loss records of this edge account for, since its event log was made."""
    started_ms: int | None = None
    """When the edge's process started (Unix time); the counts below begin there."""
    interval_ms: int | None = None
    """The edge sends its next report within this time."""
    software: str = ""
    received_events: int = 0
    """The PUBLISH packets received from devices."""
    repeats: int = 0
    """How many of those were recognised as retransmissions, and were not stored again."""
    possible_duplicates: int = 0
    """Events that the edge sent again without knowing whether the core had them. They may be stored twice."""
    connects: int = 0
    """Connections that the uplink made."""
    backlog_bytes_max: int | None = None
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    devices_connected: int = 0
    devices_known: int = 0
    """Devices that sent something since the edge started, as far as it remembers."""
    watched: bool | None = None
    """Whether the edge reports often because a monitor is watching.

    None means that it reports every `interval_ms` anyway.
    """
    metered: bool = False
    """The setting `metered`, which says that the link is billed by the byte."""
    linger_ms: int | None = None
    """The setting `uplink_linger_ms`: events that wait no longer than this are no backlog to worry about."""
    hears_bridge: bool | None = None
    """False if the edge is connected, but its handshakes or batches get no answer."""
    stuck_batches: tuple[StuckBatch, ...] = ()
    """The oldest stuck batch of each stream that has one."""
    link_sent_bytes_day: int | None = None
    """Bytes a day that its uplink sends, by the last 24 hours, TLS and TCP/IP included."""
    link_received_bytes_day: int | None = None
    """Bytes a day that its uplink receives, counted in the same way."""
    disk_written_bytes_day: int | None = None
    """Bytes a day that its event log writes to the disk."""
    disk_write_budget_bytes_day: int | None = None
    """The daily write budget, which limits SD card wear."""
    budget_delay_ms: int = 0
    """If the write budget has delayed a device within the last minute, the longest delay that it may cause."""
    card_bytes: int | None = None
    """The size of the SD card or eMMC that holds the event log, or 0 for another kind of disk."""
    disk_trouble: str = ""
    """How its disk has failed. It then acknowledges no event."""
    volatile_storage: str = ""
    """Why its event log will be gone after the next boot."""
    evicted_messages: int = 0
    evicted_sessions: int = 0
    """What offline sessions have lost to make room for other clients. Both are 0 after an hour without such a loss."""
    certificate_ends_ms: int | None = None
    """When its certificate expires, or None if it has none."""
    clock_offset_ms: int | None = None
    """How far its clock is ahead of the bridge's, at least; negative: behind."""
    clock_step_ms: int = 0
    """How far its clock has been set forward since `started_ms`, in whole seconds; negative: back."""
    address: str = ""
    """Where its uplink comes from."""
    twin_address: str = ""
    """Where another edge with the same id connects from; empty: there is none."""
    settings_version: int = 0
    """The version of the desired configuration in use, or 0 for none."""
    settings_trouble: str = ""
    """Why the edge did not keep the last desired configuration that it received."""
    overridden_settings: tuple[str, ...] = ()
    """The settings that are set at the site, and that the desired configuration gives another value."""
    tries_readings: bool = False
    """Whether its trial of settings compares the readings. A server of 0.6.0 sends `may_stop_readings` only if so."""
    upgrade: UpgradeReport | None = None
    """Its last upgrade over the uplink. None means that it is too old for those."""
    policy_trouble: str = ""
    """Which stream settings do not fit the events: fields and patterns that never match, and times that are off."""
    policy_note: str = ""
    """Which settings for rare events, such as an alarm's topic, have not matched yet. It is only information."""
    readings_trouble: str = ""
    """Why the edge stores none of its usual readings."""
    stopped_topics: str = ""
    """Lists the topics that have had readings, that `forward` no longer matches, and that `local` omits.

    The edge keeps forwarding them. Up to version 0.6.0, it drops their messages.
    """
    open_listeners: str = ""
    """Lists the addresses beyond loopback that admit every client, only because they did so before an upgrade."""
    is_retired: bool = False
    """Whether the edge has stopped in order to take another name, so that it adds nothing to its backlog."""
    refused_streams: tuple[str, ...] = ()
    """The streams whose events the edge does not acknowledge, because the stream, the log or the disk is full."""
    accounts: str = ""
    """Whether it has central device accounts: `present`, `none` or `damaged`. It is empty if it takes none."""
    accounts_digest: str = ""
    """The digest of those accounts. It is empty if it takes none, or is too old to report it."""
    complete_ms: int | None = None
    """Every event received before this time has left the log, except in streams with an earlier `complete_ms`."""
    has_receipts: bool = False
    """Whether the edge checks that the core still has what it acknowledged. An edge of 0.3.0 does not."""
    checks: dict[str, str] = field(default_factory=dict)
    """The streams whose check has not passed, each with its `receipts.Check`. Their `complete_ms` is 0."""
    check_trouble: str = ""
    """Why a check's result is unknown."""
    resends: tuple[Resend, ...] = ()
    """The streams in which the core has lost events lately, and how far they are repaired."""
    streams: tuple[StreamStatus, ...] = ()
    devices: tuple[DeviceStatus, ...] = ()
    """The most recently seen devices first, as many as fit."""
    brief: bool = False
    """Whether the devices are left out, because a consumer has only asked how far the edge is complete."""

    @property
    def card_life_years(self) -> float | None:
        """How long a new SD card would last at the edge's rate of writes, or None if it reports no card."""
        return card_life_years(self.disk_written_bytes_day, self.card_bytes)

    @property
    def clock_error_ms(self) -> int:
        """`clock_offset_ms` if it is so large that the edge marks or corrects its events, and otherwise 0."""
        offset_ms = self.clock_offset_ms or 0
        return offset_ms if abs(offset_ms) > CLOCK_OFFSET_MS_MAX else 0

    @property
    def is_wear_known(self) -> bool:
        """Whether the edge has run long enough for its rate of writes to stand for a day."""
        return self.time_ms - (self.started_ms or 0) >= WEAR_KNOWN_AFTER_MS

    def lacks_accounts(self, *, had_accounts: bool) -> bool:
        """Return whether the edge should have device accounts, and has none."""
        return self.accounts == "damaged" or (had_accounts and self.accounts == "none")

    def encode(self, bytes_max: int = STATUS_REPORT_BYTES_MAX) -> bytes:
        """The JSON payload, of at most `bytes_max`: it names as many devices as fit."""
        fields = asdict(self)
        for name in _LEFT_OUT_IF_EMPTY:
            if not fields[name]:
                del fields[name]
        while len(payload := to_json(fields)) > bytes_max and (devices := fields["devices"]):
            fields["devices"] = devices[: len(devices) // 2]
        return payload

    @classmethod
    def decode(cls, payload: bytes | memoryview, *, with_devices: bool = True) -> Self:
        """Read a payload. Parsing its devices is most of the work.

        Raises:
            UplinkMessageError: it is not a status report.
        """
        fields = from_json(payload, "presence") if with_devices else _fields_without_devices(bytes(payload))
        return cls.from_fields(fields, with_devices=with_devices)

    @classmethod
    def from_fields(cls, fields: dict[str, Any], *, with_devices: bool = True) -> Self:
        """Read the JSON object of a payload.

        Raises:
            UplinkMessageError: it is not a status report.
        """
        return cls(
            edge=get(fields, "edge", str),
            online=get(fields, "online", bool),
            session=get(fields, "session", str, ""),
            time_ms=get(fields, "time_ms", int, 0),
            backlog_events=get(fields, "backlog_events", int, 0),
            backlog_bytes=get(fields, "backlog_bytes", int, 0),
            backlog_drain_ms=get_optional(fields, "backlog_drain_ms", int),
            oldest_event_time_ms=get_optional(fields, "oldest_event_time_ms", int),
            lost_events=get(fields, "lost_events", int, 0),
            started_ms=get_optional(fields, "started_ms", int),
            interval_ms=get_optional(fields, "interval_ms", int),
            software=get(fields, "software", str, ""),
            received_events=get(fields, "received_events", int, 0),
            repeats=get(fields, "repeats", int, 0),
            possible_duplicates=get(fields, "possible_duplicates", int, 0),
            connects=get(fields, "connects", int, 0),
            backlog_bytes_max=get_optional(fields, "backlog_bytes_max", int),
            disk_free_bytes=get_optional(fields, "disk_free_bytes", int),
            disk_total_bytes=get_optional(fields, "disk_total_bytes", int),
            devices_connected=get(fields, "devices_connected", int, 0),
            devices_known=get(fields, "devices_known", int, 0),
            watched=get_optional(fields, "watched", bool),
            metered=get(fields, "metered", bool, False),
            linger_ms=get_optional(fields, "linger_ms", int),
            hears_bridge=get_optional(fields, "hears_bridge", bool),
            stuck_batches=tuple(_stuck_batch(batch) for batch in _list(fields, "stuck_batches")),
            link_sent_bytes_day=get_optional(fields, "link_sent_bytes_day", int),
            link_received_bytes_day=get_optional(fields, "link_received_bytes_day", int),
            disk_written_bytes_day=get_optional(fields, "disk_written_bytes_day", int),
            disk_write_budget_bytes_day=get_optional(fields, "disk_write_budget_bytes_day", int),
            budget_delay_ms=get(fields, "budget_delay_ms", int, 0),
            card_bytes=get_optional(fields, "card_bytes", int),
            disk_trouble=get(fields, "disk_trouble", str, ""),
            volatile_storage=get(fields, "volatile_storage", str, ""),
            evicted_messages=get(fields, "evicted_messages", int, 0),
            evicted_sessions=get(fields, "evicted_sessions", int, 0),
            certificate_ends_ms=get_optional(fields, "certificate_ends_ms", int),
            clock_offset_ms=get_optional(fields, "clock_offset_ms", int),
            clock_step_ms=get(fields, "clock_step_ms", int, 0),
            address=get(fields, "address", str, ""),
            twin_address=get(fields, "twin_address", str, ""),
            settings_version=get(fields, "settings_version", int, 0),
            settings_trouble=get(fields, "settings_trouble", str, ""),
            overridden_settings=tuple(map(str, _list(fields, "overridden_settings"))),
            tries_readings=get(fields, "tries_readings", bool, False),
            upgrade=UpgradeReport.from_fields(fields["upgrade"]) if fields.get("upgrade") else None,
            policy_trouble=get(fields, "policy_trouble", str, ""),
            policy_note=get(fields, "policy_note", str, ""),
            readings_trouble=get(fields, "readings_trouble", str, ""),
            stopped_topics=get(fields, "stopped_topics", str, ""),
            open_listeners=get(fields, "open_listeners", str, ""),
            is_retired=get(fields, "is_retired", bool, False),
            refused_streams=tuple(map(str, _list(fields, "refused_streams"))),
            accounts=get(fields, "accounts", str, ""),
            accounts_digest=get(fields, "accounts_digest", str, ""),
            complete_ms=get_optional(fields, "complete_ms", int),
            has_receipts=get(fields, "has_receipts", bool, False),
            checks={name: str(check) for name, check in get(fields, "checks", dict, {}).items()},
            check_trouble=get(fields, "check_trouble", str, ""),
            resends=tuple(map(Resend.from_fields, _list(fields, "resends"))),
            streams=tuple(_stream(stream) for stream in _list(fields, "streams")),
            devices=tuple(_device(device) for device in _list(fields, "devices")) if with_devices else (),
            brief=get(fields, "brief", bool, False),
        )


def _fields_without_devices(payload: bytes) -> dict[str, Any]:
    """Leave the devices unparsed. If their first closing bracket is not the list's, what remains is not JSON."""
    before, key, rest = payload.partition(b',"devices":[')
    if key:
        with suppress(UplinkMessageError):
            return from_json(before + rest.partition(b"]")[2], "presence")
    return from_json(payload, "presence")


def _list(fields: dict[str, Any], key: str) -> Sequence[Any]:
    values: list[Any] = get(fields, key, list, [])
    return values


def _stuck_batch(fields: Any) -> StuckBatch:
    return StuckBatch(
        stream=get(fields, "stream", str),
        first_sequence=get(fields, "first_sequence", int),
        size_bytes=get(fields, "size_bytes", int),
    )


def _stream(fields: Any) -> StreamStatus:
    return StreamStatus(
        name=get(fields, "name", str),
        stored=get(fields, "stored", int),
        freed=get(fields, "freed", int),
        filtered=get(fields, "filtered", int, 0),
        deadband_ms=get_optional(fields, "deadband_ms", int),
        complete_ms=get_optional(fields, "complete_ms", int),
    )


_DEVICE_FIELDS: Final = (("name", str), ("connected", bool), ("events", int), ("last_event_time_ms", int))


def _device(fields: Any) -> DeviceStatus:
    return DeviceStatus(**{name: get(fields, name, kind) for name, kind in _DEVICE_FIELDS})


def check_devices(fields: dict[str, Any]) -> None:
    """Check the devices in a status report's JSON object, for a caller that passes them on and does not need them.

    Raises:
        UplinkMessageError: one of them can't be read.
    """
    for device in _list(fields, "devices"):
        for name, kind in _DEVICE_FIELDS:
            get(device, name, kind)


__all__ = [
    "DEVICES_MAX",
    "STATUS_REPORT_BYTES_MAX",
    "DeviceStatus",
    "StatusReport",
    "StreamStatus",
    "UplinkMessageError",
    "check_devices",
]


WATCHES_STREAM: Final = "tidegate.watches"
"""The stream of watches. Bridges create it and read its partition 0. A record's key may name who asks."""

WATCH_MS: Final = 30_000
WATCH_RENEWAL_MS: Final = 10_000
"""How often a monitor renews its watch. Two renewals may fail before edges stop reporting often."""

BRIEF_INTERVAL_S_MIN: Final = 4.0
"""Requests for a brief report that follow each other within this time get one answer."""

WATCH_MS_MAX: Final = 600_000
"""The longest watch, which limits what one request can cost a metered link. A longer one is shortened to this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Watch:
    """A monitor's request for frequent status reports."""

    edges: tuple[str, ...] = ()
    """The edges to watch. If it is empty, all edges are watched."""
    for_ms: int = WATCH_MS
    brief: bool = False
    """Ask each named edge for only one report, without devices."""
    once: bool = False
    """Each named edge sends one report, also if it is metered."""

    def encode(self) -> bytes:
        """The JSON value of the record."""
        return _request_json(self)

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a record's value.

        Raises:
            UplinkMessageError: it is not a watch.
        """
        fields = from_json(payload, "watch")
        return cls(
            edges=tuple(strings(get(fields, "edges", list, []), "edges")),
            for_ms=_duration_ms(get(fields, "for_ms", int, WATCH_MS)),
            brief=get(fields, "brief", bool, False),
            once=get(fields, "once", bool, False),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """Tells an edge that a monitor is watching it.

    It uses the `welcome` topic, which every broker in between already allows. It is sent only to edges whose status
    report shows that they support it.
    """

    watched_for_ms: int
    twin_address: str = ""
    """The address of another edge with the same id, which is connected to another bridge."""
    brief: bool = False
    """Asks for one report without devices. `watched_for_ms` is then 0, so an older edge sends one full report."""

    def encode(self) -> bytes:
        """The JSON payload."""
        return _request_json(self)

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self | None:
        """Read a payload; None if it is another message of that topic.

        Raises:
            UplinkMessageError: it can't be read.
        """
        fields = from_json(payload, "call")
        for_ms, twin = get_optional(fields, "watched_for_ms", int), get(fields, "twin_address", str, "")
        if for_ms is None:
            return None
        return cls(watched_for_ms=_duration_ms(for_ms), twin_address=twin, brief=get(fields, "brief", bool, False))


def _request_json(request: Watch | Call) -> bytes:
    return to_json({name: value for name, value in asdict(request).items() if value or name not in ("brief", "once")})


def _duration_ms(asked_ms: int) -> int:
    if asked_ms < 0:
        raise UplinkMessageError(f"a watch can't last {asked_ms} ms")
    return min(asked_ms, WATCH_MS_MAX)
