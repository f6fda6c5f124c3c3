"""Defines a bridge's status report, which it writes to `tidegate.bridges` every few seconds."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final, NamedTuple, Self

from tidegate_wire.uplink.certificate_expiry import CertificateExpiry, certificates_in
from tidegate_wire.uplink.json_fields import lenient_fields, number_in, text_in, to_json

INTERVAL_MS: Final = 5_000
"""How often a bridge reports. That is enough for a rate that a person watches, and costs about 400 bytes each time."""

MISSED_REPORTS: Final = 3
"""A bridge that has missed this many reports counts as gone."""

RECENT_LOAD_S: Final = 15
LASTING_LOAD_S: Final = 600
"""The two periods over which a bridge measures its load. A reconnect storm is shorter than the second."""

NAME_MAX: Final = 256
"""The most characters that a reader keeps of a name."""

WARNINGS_MAX: Final = 5
WARNING_LENGTH_MAX: Final = 1_500
SITE_KEY_STREAMS_MAX: Final = 64
REFUSALS_MAX: Final = 5
UNREPORTED_SITES_MAX: Final = 200

HAD_ACCOUNTS: Final = (b"had-accounts", b"1")
"""A header of `tidegate.edges`: an earlier report of this edge had device accounts, and this one has none."""

_HEADER_BRIDGE: Final = b"bridge"
_HEADER_STARTED: Final = b"bridge-started-ms"


class BridgeProcess(NamedTuple):
    """Identifies one run of a bridge. An edge that is connected directly loses its connection when that run ends.

    Such a bridge names itself in the headers of each record that it writes to `tidegate.edges`.
    """

    bridge: str
    started_ms: int

    def headers(self) -> tuple[tuple[bytes, bytes], ...]:
        """Return the headers of a record."""
        return (_HEADER_BRIDGE, self.bridge.encode()), (_HEADER_STARTED, b"%d" % self.started_ms)

    @classmethod
    def from_headers(cls, headers: Iterable[tuple[str | bytes, bytes | None]]) -> Self | None:
        """Read a record's headers. A bridge behind a broker writes none."""
        found = {key.encode() if isinstance(key, str) else key: value for key, value in headers}
        name, started = found.get(_HEADER_BRIDGE), found.get(_HEADER_STARTED)
        if not name or not started or not started.isdigit() or len(started) > 18:
            return None
        return cls(name.decode(errors="replace")[:NAME_MAX], int(started))


@dataclass(frozen=True, slots=True)
class Refusal:
    """Says why a bridge refuses an edge's connection or events."""

    edge: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeLoad:
    """Describes how much a bridge has to do, and what its edges wait for."""

    recent_percent: int = 0
    """The share of the last `RECENT_LOAD_S` in which the bridge had no time to spare."""
    lasting_percent: int = 0
    """The same for `LASTING_LOAD_S`."""
    core_wait_ms: int = 0
    """The longest that a batch or a handshake has waited for the core, during the last `INTERVAL_MS`."""
    waiting_edges: int = 0
    """The connected edges whose batch or handshake has been unanswered for two seconds."""
    waiting_connections: int = 0
    """The connections that wait for their TLS handshake."""
    connections: int = 0
    connections_max: int = 0
    """The setting of that name, or 0 behind a broker."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeReport:
    """A bridge's status report. Its counts start when the bridge starts. None means that it is not reported."""

    bridge: str
    online: bool
    time_ms: int
    """When the bridge wrote this (Unix time)."""
    started_ms: int | None = None
    software: str = ""
    interval_ms: int = INTERVAL_MS
    through_broker: bool | None = None
    """Whether edges reach it through an MQTT broker, which keeps their connections while the bridge restarts."""
    edges_online: int = 0
    batches: int = 0
    """The batches that the core has stored."""
    events: int = 0
    size_bytes: int = 0
    """The bytes of those batches, as the edges sent them."""
    refused_batches: int = 0
    """The batches that were answered with an error, including retriable errors."""
    batches_in_flight: int = 0
    produce_p50_ms: float | None = None
    """The median duration of the Produce requests since the last report, or None if there were none.

    Its precision is that of a histogram bucket.
    """
    produce_p99_ms: float | None = None
    uplink_address: str = ""
    """The setting `advertise`, or empty if it is unset."""
    join_address: str = ""
    """The host of `advertise` with the port of `join_listen`, or empty unless both are set."""
    shared_address: str = ""
    """The same for `shared_listen`."""
    spread_sites: bool = False
    """The setting of that name."""
    site_key_streams: tuple[str, ...] = ()
    """The setting of that name, in which all bridges must agree."""
    warnings: tuple[str, ...] = ()
    """Problems that an operator must act on, each with its remedy."""
    closed_because: str = ""
    """Why the bridge admits no edge at present, or empty if it does."""
    closed_code: str = ""
    """The code of that reason, if the bridge waits for an operator."""
    refused_edges: int = 0
    refusals: tuple[Refusal, ...] = ()
    """The first few of the refused edges."""
    unreported_sites: tuple[str, ...] = ()
    """The first sites that have joined, and have never reported."""
    waiting_sites: tuple[str, ...] = ()
    """The first sites that wait for approval."""
    contested_names: tuple[str, ...] = ()
    """The first names that a new machine keeps asking for, although they belong to a site."""
    spent_tokens: tuple[Refusal, ...] = ()
    """The first machines that keep asking to join with a token that is used up or has expired."""
    certificates: tuple[CertificateExpiry, ...] = ()
    load: BridgeLoad | None = None

    def is_running(self, age_ms: int) -> bool:
        """Return whether the bridge still runs, if this is its last report and has this age."""
        return self.online and age_ms <= MISSED_REPORTS * self.interval_ms

    def encode(self) -> bytes:
        """The JSON value of the record."""
        return to_json(asdict(self))

    @classmethod
    def decode(cls, key: str, payload: bytes, written_ms: int) -> Self | None:
        """Read a record, or return None if it is unreadable. A missing or mistyped field gets its default."""
        fields = lenient_fields(payload)
        bridge = text_in(fields, "bridge") or key[:NAME_MAX]
        if not fields or not bridge:
            return None
        through_broker = fields.get("through_broker")
        return cls(
            bridge=bridge,
            online=fields.get("online") is not False,
            time_ms=number_in(fields, "time_ms", written_ms),
            started_ms=number_in(fields, "started_ms"),
            software=text_in(fields, "software"),
            interval_ms=number_in(fields, "interval_ms") or INTERVAL_MS,
            through_broker=through_broker if isinstance(through_broker, bool) else None,
            edges_online=number_in(fields, "edges_online", 0),
            batches=number_in(fields, "batches", 0),
            events=number_in(fields, "events", 0),
            size_bytes=number_in(fields, "size_bytes", 0),
            refused_batches=number_in(fields, "refused_batches", 0),
            batches_in_flight=number_in(fields, "batches_in_flight", 0),
            produce_p50_ms=_float(fields, "produce_p50_ms"),
            produce_p99_ms=_float(fields, "produce_p99_ms"),
            uplink_address=text_in(fields, "uplink_address"),
            join_address=text_in(fields, "join_address"),
            shared_address=text_in(fields, "shared_address"),
            spread_sites=fields.get("spread_sites") is True,
            site_key_streams=_texts(fields.get("site_key_streams"), SITE_KEY_STREAMS_MAX, NAME_MAX),
            warnings=_texts(fields.get("warnings"), WARNINGS_MAX, WARNING_LENGTH_MAX),
            closed_because=text_in(fields, "closed_because", WARNING_LENGTH_MAX),
            closed_code=text_in(fields, "closed_code", NAME_MAX),
            refused_edges=number_in(fields, "refused_edges", 0),
            refusals=_refusals(fields.get("refusals"), REFUSALS_MAX),
            unreported_sites=_texts(fields.get("unreported_sites"), UNREPORTED_SITES_MAX, NAME_MAX),
            waiting_sites=_texts(fields.get("waiting_sites"), UNREPORTED_SITES_MAX, NAME_MAX),
            contested_names=_texts(fields.get("contested_names"), UNREPORTED_SITES_MAX, NAME_MAX),
            spent_tokens=_refusals(fields.get("spent_tokens"), UNREPORTED_SITES_MAX),
            certificates=certificates_in(fields.get("certificates")),
            load=_load(fields.get("load")),
        )


def _load(fields: object) -> BridgeLoad | None:
    if not isinstance(fields, dict):
        return None
    return BridgeLoad(**{name: number_in(fields, name, 0) for name in BridgeLoad.__slots__})


def _refusals(listed: object, count_max: int) -> tuple[Refusal, ...]:
    some = listed[:count_max] if isinstance(listed, list) else []
    return tuple(
        Refusal(text_in(one, "edge"), text_in(one, "reason", WARNING_LENGTH_MAX))
        for one in some
        if isinstance(one, dict)
    )


def _texts(texts: object, count_max: int, length_max: int) -> tuple[str, ...]:
    listed = texts[:count_max] if isinstance(texts, list) else []
    return tuple(text[:length_max] for text in listed if isinstance(text, str))


def _float(fields: Mapping[str, Any], key: str) -> float | None:
    value = fields.get(key)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if 0 <= value < 1e12 else None
