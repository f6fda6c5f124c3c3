"""Defines every cause that needs attention, with its name, its threshold and its severity. It does no I/O.

`status`, `doctor`, the monitor, a bridge's metrics and the Prometheus rules all derive from this list. An edge uses it
to decide when a status report is due. docs/development/contributing.md explains how to add a cause.
"""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from typing import Final

from tidegate_wire.uplink.bridge_report import INTERVAL_MS
from tidegate_wire.uplink.card_life import card_life_years
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX
from tidegate_wire.uplink.upgrade import UpgradeState
lazy from tidegate_wire.uplink.status_report import StatusReport

type _StatusReport = StatusReport  # without this alias, a field of that type would load the lazy import

_MINUTE_MS: Final = 60_000
_DAY_MS: Final = 86_400_000


class Severity(Enum):
    """Rates a cause by what happens to events."""

    WARNING = "warning"
    """Events are safe."""
    OUTAGE = "outage"
    """A site delivers nothing, but it keeps its events. It is shown as down, and its alert is a warning."""
    CRITICAL = "critical"
    """Events are being lost or refused, or soon will be."""


@dataclass(frozen=True, slots=True, eq=False)
class Cause:
    """Describes one kind of problem."""

    kind: str
    """The name in `status --json`, in the monitor's tables, and in the label of `tidegate_bridge_edge_problem`."""
    severity: Severity
    alerts: tuple[str, ...] = ()
    """The Prometheus alerts that report it, without the prefix `Tidegate`."""
    _: KW_ONLY
    test: Callable[[_StatusReport], object] | None = None
    """Whether an edge's status report shows the cause, if one report is enough to tell."""
    lasts_offline: bool = False
    """Whether the result of `test` still counts while the edge is offline."""
    hides_loss: bool = False
    """Whether nobody can confirm meanwhile that every acknowledged event is accounted for."""
    summary: str = ""
    """A predicate for "the edge". With it, `doctor` reports the result of `test`, and the alert's rule is generated."""
    remedy: str = ""

    def is_in(self, report: StatusReport) -> bool:
        """Return whether the status report shows this cause."""
        return self.test is not None and bool(self.test(report))


# Thresholds. The rules' template refers to them by name.

DISK_USED_MAX: Final = 0.9
"""The share of an edge's or a node's disk."""
DISK_FORECAST_MS: Final = 14 * _DAY_MS
"""How far ahead it is reported that a server's disk will be full."""
BACKLOG_USED_MAX: Final = 0.8
"""The share of `backlog_bytes_max`."""
BACKLOG_EVENTS_MIN: Final = 1_000
"""A smaller backlog comes and goes with every batch."""
IN_FLIGHT_MS: Final = 5_000
"""An event that has waited no longer than this, beyond the delay for batching, is merely in flight."""
CARD_YEARS_MIN: Final = 3
"""An SD card with a shorter life wears too fast."""
WEAR_TOLERANCE: Final = 1.25
"""The tolerance above the write budget, for an older edge that does not report its kind of disk."""
CERTIFICATE_WARNING_MS: Final = 30 * _DAY_MS
"""Time enough to renew a certificate by hand."""
CERTIFICATE_URGENT_MS: Final = 7 * _DAY_MS
CA_WARNING_MS: Final = 365 * _DAY_MS
"""Time enough for seasonal sites, readers and devices to follow a rotation."""
RECENT_MS: Final = 60 * _MINUTE_MS
"""For how long a loss, disk damage, or an event that a sink has set aside stays an alert."""
CHECK_PENDING_MS: Final = _MINUTE_MS
"""A check of receipts is part of every handshake. It needs attention if it takes longer than this."""
FIRST_BRIDGE_REPORT_MS: Final = INTERVAL_MS + 2_000
"""How long a reader waits for the first report of a bridge that may have just started."""
BRIDGE_LOAD_MAX: Final = 0.8
"""The share of its time for which a bridge may be busy. It needs the rest to admit the sites after an outage."""
BRIDGE_CONNECTIONS_USED_MAX: Final = 0.9
"""The share of `connections_max`."""
CORE_WAIT_MS: Final = 3_000
"""A batch that has waited this long for the core needs attention. Electing a leader takes less."""
SINK_STUCK_MS: Final = 2 * _MINUTE_MS
"""For how long a sink may neither finish a batch nor report."""
SINK_GAPS_MS: Final = _DAY_MS
"""For how long a gap that a sink has found needs attention."""
DOUBTFUL_LAG_MS: Final = 60 * _MINUTE_MS
"""From this lag on, it needs attention that a group's retention or a sink's progress is not known."""

# These describe a trend or a duration, which only Prometheus can observe.
OFFLINE_NOTIFIED_MS: Final = 30 * _MINUTE_MS
BACKLOG_GROWING_MS: Final = 30 * _MINUTE_MS
BACKLOG_AGE_MS: Final = 10 * _MINUTE_MS
REFUSED_BATCHES_MAX: Final = 0.1
"""The share of a bridge's batches."""
PRODUCE_P99_MS_MAX: Final = 1_000
ELECTIONS_MAX: Final = 3
"""For each partition in ten minutes. Stopping a node causes one or two."""


def is_disk_nearly_full(free_bytes: int | None, total_bytes: int | None) -> bool:
    """Return whether a disk is known to be nearly full."""
    return bool(total_bytes and free_bytes is not None and 1 - free_bytes / total_bytes > DISK_USED_MAX)


def is_clock_off(offset_ms: int | None) -> bool:
    """Return whether a clock is wrong. The edge marks its events' times as wrong from the same offset on."""
    return abs(offset_ms or 0) > CLOCK_OFFSET_MS_MAX


def is_card_short_lived(bytes_per_day: float | None, card_bytes: int | None) -> bool:
    """Return whether an SD card is known to wear out early at this rate of writes."""
    return (card_life_years(bytes_per_day, card_bytes) or CARD_YEARS_MIN) < CARD_YEARS_MIN


def has_overdue_events(report: StatusReport) -> bool:
    """Return whether an edge's oldest event has waited longer than batching and sending take."""
    oldest_ms = report.oldest_event_time_ms
    return oldest_ms is not None and report.time_ms - oldest_ms > (report.linger_ms or 0) + IN_FLIGHT_MS


def _has_standing_backlog(report: StatusReport) -> bool:
    resent_events = sum(one.waiting for one in report.resends)  # they are a cause of their own
    lingers = report.linger_ms and report.oldest_event_time_ms is not None and not has_overdue_events(report)
    return report.backlog_events - resent_events >= BACKLOG_EVENTS_MIN and not (lingers or report.backlog_drain_ms)


def _wears_card(report: StatusReport) -> bool:
    written, budget = report.disk_written_bytes_day, report.disk_write_budget_bytes_day
    if report.card_bytes is None:
        return bool(report.is_wear_known and written and budget and written > WEAR_TOLERANCE * budget)
    return report.is_wear_known and is_card_short_lived(written, report.card_bytes)


_WARNING, _OUTAGE, _CRITICAL = Severity.WARNING, Severity.OUTAGE, Severity.CRITICAL

# A site's connection and membership.

OFFLINE: Final = Cause("offline", _OUTAGE, ("EdgeOffline", "EdgeUplinkDown"), hides_loss=True)
SILENT: Final = Cause("silent", _WARNING, ("EdgeOffline",), hides_loss=True)
NEVER_REPORTED: Final = Cause("never reported", _WARNING, ("SiteNeverReported",), hides_loss=True)
AWAITS_APPROVAL: Final = Cause("waiting", _WARNING, ("MachinesWaitToJoin",))
NAME_TAKEN: Final = Cause("name taken", _WARNING, ("MachinesWaitToJoin",))
TOKEN_SPENT: Final = Cause("token spent", _WARNING, ("MachinesWaitToJoin",))
DUPLICATE_ID: Final = Cause(
    "same id", _OUTAGE, ("EdgeHasTwin",), test=lambda report: report.twin_address, lasts_offline=True
)
HEARS_NO_BRIDGE: Final = Cause("no bridge", _OUTAGE, test=lambda report: report.hears_bridge is False)
REFUSES_DEVICES: Final = Cause("refuses devices", _WARNING, ("EdgeRefusesDevices",))

# A site's storage.

VOLATILE_STORAGE: Final = Cause(
    "in RAM",
    _CRITICAL,
    ("EdgeStorageVolatile",),
    test=lambda report: report.volatile_storage,
    lasts_offline=True,
    hides_loss=True,
    summary="keeps its event log in RAM, so a reboot or a power cut loses acknowledged events",
    remedy="Turn the overlay off, or move the edge's data to a data partition; "
    "see `tidegate manual sites/read-only-root`.",
)
DISK_FAILED: Final = Cause(
    "disk failed", _CRITICAL, ("EdgeTakesNothing",), test=lambda report: report.disk_trouble, hides_loss=True
)
NO_ROOM: Final = Cause("full", _CRITICAL, ("EdgeTakesNothing",), test=lambda report: report.refused_streams)
BACKLOG_NEAR_LIMIT: Final = Cause(
    "near full",
    _CRITICAL,
    ("EdgeBacklogNearLimit",),
    test=lambda report: report.backlog_bytes_max and report.backlog_bytes > BACKLOG_USED_MAX * report.backlog_bytes_max,
    summary="has a backlog that is near its limit",
    remedy="Let the backlog drain, or raise backlog_bytes_max.",
)
DISK_NEARLY_FULL: Final = Cause(
    "disk",
    _CRITICAL,
    ("DiskNearlyFull",),
    test=lambda report: is_disk_nearly_full(report.disk_free_bytes, report.disk_total_bytes),
)
CARD_WEAR: Final = Cause("card wear", _WARNING, ("CardWearsFast",), test=_wears_card)
WRITE_BUDGET: Final = Cause(
    "budget",
    _WARNING,
    ("EdgeBudgetDelaysDevices",),
    test=lambda report: report.budget_delay_ms,
    summary="delays PUBACKs to keep its write budget",
    remedy="If devices fall behind, raise or remove disk_write_budget_gb_day.",
)

# A site's events.

BACKLOG: Final = Cause("backlog", _WARNING, ("EdgeBacklogGrows",), test=_has_standing_backlog)
READINGS_STOPPED: Final = Cause(
    "no readings",
    _WARNING,
    ("EdgeReadingsStopped",),
    test=lambda report: report.readings_trouble,
    summary="stores none of its usual readings",
    remedy="Check its devices, its log, and its settings forward and local. If this is meant, set quiet_days or "
    "quiet_s_max; see `tidegate manual sites/stopped-readings`.",
)
TOPICS_STOPPED: Final = Cause(
    "not forwarded",
    _WARNING,
    ("EdgeTopicsStopped",),
    test=lambda report: report.stopped_topics,
    summary="has topics with readings that its setting forward no longer matches",
    remedy="Correct the setting forward, or add the topics to the setting local if they are meant to stay at the "
    "site. `tidegate status` lists them.",
)
STUCK_BATCH: Final = Cause(
    "stuck batch",
    _WARNING,
    ("EdgeBatchStuck",),
    test=lambda report: report.stuck_batches,
    summary="has a batch that does not get through, and the batch's stream waits for it",
    remedy="Look for uplink.batch_stuck in the edge's log, and for a size limit in a broker or proxy on the uplink.",
)
POSSIBLE_DUPLICATES: Final = Cause(
    "duplicates",
    _WARNING,
    ("EdgePossibleDuplicates",),
    test=lambda report: report.possible_duplicates,
    summary="has lately sent events that may be stored twice",
    remedy="Read the reason in the edge's log. The count ends after 24 hours online without a further one.",
)
LOSSES: Final = Cause("losses", _CRITICAL, ("EventsLost", "EventsLostFarAway"))
INTEGRITY: Final = Cause("integrity", _CRITICAL)
CLOCK: Final = Cause("clock", _WARNING, ("EdgeClockIsOff",), test=lambda report: is_clock_off(report.clock_offset_ms))
EVICTED_SESSIONS: Final = Cause(
    "sessions",
    _WARNING,
    ("EdgeEvictsSessions",),
    test=lambda report: report.evicted_messages or report.evicted_sessions,
    summary="has dropped messages or sessions of offline clients to make room for others",
    remedy="Give an app that leaves sessions behind a fixed client id or a clean session, or raise "
    "queue_total_bytes_max or sessions_max.",
)

# A site's settings, accounts and version.

SETTINGS_REJECTED: Final = Cause(
    "config",
    _WARNING,
    ("EdgeRejectedSettings",),
    test=lambda report: report.settings_trouble,
    summary="has rejected or rolled back its desired configuration",
    remedy="Run `tidegate config diff`, and correct the configuration.",
)
POLICY_UNFIT: Final = Cause(
    "policy",
    _WARNING,
    ("EdgePolicyUnfit",),
    test=lambda report: report.policy_trouble,
    summary="has stream settings that do not fit its events",
    remedy="Compare the stream's settings with the events that `tidegate tail` shows.",
)
NO_ACCOUNTS: Final = Cause("no accounts", _CRITICAL, ("EdgeLacksAccounts",))
OPEN_TO_ANYONE: Final = Cause(
    "open",
    _WARNING,
    ("EdgeOpenToAnyone",),
    test=lambda report: report.open_listeners,
    summary="admits clients without a login, as it did before its upgrade",
    remedy="Give its devices accounts, or set allow_anonymous = true at the site; "
    "see `tidegate manual sites/devices#close-an-open-site`.",
)
ACCOUNTS_DIFFER: Final = Cause("accounts differ", _WARNING)
ACCOUNTS_NEWER: Final = Cause("accounts newer", _WARNING, ("SitesDiffer",))
SITE_DIFFERS: Final = Cause("differs", _WARNING, ("SitesDiffer",))
UPGRADE_FAILED: Final = Cause(
    "not upgraded", _WARNING, ("EdgeUpgradeFailed",), test=lambda report: report.upgrade and report.upgrade.has_failed
)
UPGRADE_WAITS: Final = Cause(
    "upgrade waits",
    _WARNING,
    ("EdgeUpgradeWaits",),
    test=lambda report: report.upgrade and report.upgrade.state == UpgradeState.WAITING,
    summary="can't start its upgrade yet, and keeps trying",
    remedy="Check that the site can reach the repository, or run `tidegate site upgrade --cancel SITE`.",
)

# Certificates of any component.

CERTIFICATE_EXPIRES_SOON: Final = Cause("cert expiry", _WARNING, ("CertificateEndsSoon",))
CERTIFICATE_EXPIRES: Final = Cause("cert expiry", _CRITICAL, ("CertificateEnds",))
RETIREMENT_UNFINISHED: Final = Cause("retiring", _WARNING)

# A loss in the core.

RESENDING: Final = Cause("resending", _CRITICAL, ("CoreLostEvents",), hides_loss=True)
WITHHELD: Final = Cause("withheld", _CRITICAL, ("CoreLostEvents",), hides_loss=True)
LOST_IN_CORE: Final = Cause("lost in the core", _CRITICAL)
NOT_CHECKED: Final = Cause("not checked", _WARNING, hides_loss=True)
UNKNOWN_LOSS: Final = Cause("unknown loss", _WARNING, hides_loss=True)
CHECK_UNKNOWN: Final = Cause("check unknown", _WARNING, ("CoreNotChecked",), hides_loss=True)
CHECK_PENDING: Final = Cause("check pending", _WARNING, ("CoreNotChecked",), hides_loss=True)

# Bridges.

NO_BRIDGE: Final = Cause("none", _CRITICAL, ("PartDown", "BridgeWithoutCore"), hides_loss=True)
BRIDGE_GONE: Final = Cause("gone", _CRITICAL, ("PartDown", "BridgeWithoutCore"))
BRIDGE_WITHOUT_BROKER: Final = Cause("no broker", _CRITICAL, ("BridgeWithoutEdges",))
BRIDGE_CLOSED: Final = Cause("closed", _CRITICAL, ("BridgeRefusesSites",))
EDGE_REFUSED: Final = Cause("refuses", _CRITICAL, ("EdgeRefused",))
BATCHES_REFUSED: Final = Cause("batches refused", _WARNING, ("BatchesRefused",))
BRIDGE_BUSY: Final = Cause("busy", _WARNING, ("BridgeBusy",))
BRIDGE_NEARLY_FULL: Final = Cause("connections", _WARNING, ("BridgeNearlyFull",))
KEYS_DIFFER: Final = Cause("keys differ", _WARNING)
BRIDGE_WARNING: Final = Cause("retention", _WARNING)

# The core.

UNREACHABLE: Final = Cause("unreachable", _CRITICAL, ("PartDown", "NoController"))
NODE_CUT_OFF: Final = Cause("cut off", _WARNING, ("NodeCutOff",))
LEADERLESS: Final = Cause("leaderless", _CRITICAL, ("PartitionWithoutLeader",))
REPLICAS_BEHIND: Final = Cause("behind", _WARNING, ("ReplicasBehind",))
REPLICAS_FAILED: Final = Cause("replicas failed", _CRITICAL, ("ReplicasFailed",))
DISK_DAMAGE: Final = Cause("damage", _WARNING, ("DiskDamage",))
RECORDS_LOST: Final = Cause("records lost", _CRITICAL, ("RecordsLost",))
PRODUCE_SLOW: Final = Cause("slow", _WARNING, ("ProduceSlow",))
MANY_ELECTIONS: Final = Cause("elections", _WARNING, ("ManyElections",))
CLUSTER_LOST: Final = Cause("lost", _CRITICAL)
STREAM_RETURNED: Final = Cause("returned", _WARNING)
BACKUP: Final = Cause("backup", _WARNING)
SETUP_FAILED: Final = Cause("setup failed", _WARNING)
DISK_FILLS: Final = Cause("disk fills", _WARNING)

# Consumer groups, which include sinks.

SINK_STOPPED: Final = Cause("sink stopped", _CRITICAL, ("PartDown",))
SINK_STUCK: Final = Cause("sink stuck", _CRITICAL, ("SinkStuck",))
SINK_PAUSED: Final = Cause("sink paused", _WARNING, ("SinkPaused",))
PAUSE_OUTLASTS_RETENTION: Final = Cause("paused too long", _CRITICAL, ("GroupLosesEvents",))
SINK_REJECTS: Final = Cause("sink rejects", _WARNING, ("SinkSetsEventsAside",))
SINK_GAPS: Final = Cause("sink gaps", _CRITICAL)
SINK_NOTICE: Final = Cause("sink notices", _WARNING, ("SinkLeavesValuesOut",))
NOT_WATCHED: Final = Cause("sensors not watched", _WARNING)
SEES_TOO_MUCH: Final = Cause("sees too much", _WARNING)
STREAMS_LEFT_OUT: Final = Cause("sink leaves out streams", _WARNING)
GROUP_LOSES_EVENTS: Final = Cause("retention", _CRITICAL, ("GroupLosesEvents",))
GROUP_WITHOUT_MEMBERS: Final = Cause("no members", _WARNING, ("GroupStandsStill",))
GROUP_FALLS_BEHIND: Final = Cause("growing", _WARNING)

# What `status` and the monitor can't see. Any other cause may hide there.

UNREADABLE: Final = Cause("unreadable", _WARNING)
UNKNOWN: Final = Cause("unknown", _WARNING)
UNASKED: Final = Cause("unasked", _WARNING)
BEYOND_LIMIT: Final = Cause("too many", _WARNING, hides_loss=True)

CAUSES: Final = tuple(one for one in tuple(globals().values()) if isinstance(one, Cause))
"""All of the above."""

_TESTED: Final = tuple(one for one in CAUSES if one.test)
_OF_A_WORKING_DISK: Final = (NO_ROOM, BACKLOG_NEAR_LIMIT, BACKLOG, DISK_NEARLY_FULL, CARD_WEAR, WRITE_BUDGET)


def expiry_cause(left_ms: int) -> Cause:
    """Return the cause for a certificate that expires soon, by the time that is left."""
    return CERTIFICATE_EXPIRES if left_ms < CERTIFICATE_URGENT_MS else CERTIFICATE_EXPIRES_SOON


def causes_in(report: StatusReport, *, is_online: bool = True) -> list[Cause]:
    """Return the causes that an edge's last status report shows."""
    found = [one for one in _TESTED if (is_online or one.lasts_offline) and one.is_in(report)]
    return [one for one in found if one not in _OF_A_WORKING_DISK] if DISK_FAILED in found else found
