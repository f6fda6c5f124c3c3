"""Words the disks that will be full, and the sinks that have paused for lack of room. It does no I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from tidegate.sink_report import SinkReport
from tidegate_admin.observe.state.database_outage import database_outage
from tidegate_admin.observe.state.disks.forecast import BACKUPS, DAY_S, STREAMS, Forecast, Store
from tidegate_admin.observe.state.disks.outlook import OTHER, PARQUET, POSTGRES, outlooks, unread_events, without_room
from tidegate_admin.observe.state.disks.relief import missing_bytes, relief
from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import GroupView, Snapshot
from tidegate_admin.observe.state.sink_causes import failing_retentions, sink_service
from tidegate_admin.observe.state.sink_holds import held_text, release_hint
from tidegate_admin.units import format_duration, number_of, size
from tidegate_runtime import causes
from tidegate_runtime.disks.rates import DAY_MS
from tidegate_runtime.disks.usage import SinkUsage

_PAGE: Final = "`tidegate manual operate/disk-space`"
_BY_HAND: Final = {PARQUET: "Move older Parquet files to another disk.", OTHER: "Find the other files with du."}
_REPAIR_RETENTION: Final = "First repair the retention that fails in PostgreSQL; the notice about its sink says why."
_URGENT_DAYS: Final = 2
"""If a disk is full sooner, the proposed command confirms its retention, so that it also works without a terminal."""
_PACKS_SHARE: Final = 1 / 3
"""What packs take of their rows' size, at one message a minute. The rows' file shrinks only after a conversion."""
_NAMED_SHARE: Final = 0.01
_CLEARING_RATE_FACTOR: Final = 1.25


def filling_disks(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the disks that will be full, with what grows and a retention that fits."""
    for subject, name, days, forecast in outlooks(snapshot):
        if forecast.room_bytes > 0:
            text = f"will be full in {_rough(days)}. Until then,"
        else:
            text = f"has no room left for growth. In {_rough(max(1, days))},"
        growth = _main_growth(forecast, days)
        kinds = sorted(growth, key=lambda kind: -growth[kind])
        verbs = {kinds[0]: " grows" if kinds[0] == POSTGRES else " grow"}
        *parts, last = (f"{kind}{verbs.get(kind, '')} by {size(round(growth[kind]))}" for kind in kinds)
        listed = ", ".join([*parts, f"and {last}"]) if parts else last
        remedy = _remedy(forecast, kinds, is_urgent=days < _URGENT_DAYS or forecast.room_bytes <= 0)
        yield Finding(causes.DISK_FILLS, subject, f"The disk of {name} {text} {listed}.", remedy)


def doubtful_disks(snapshot: Snapshot) -> set[str]:
    """Return the subjects whose notice should not be cleared yet, because the disk is unknown, full or a close case."""
    unknown = {f"node:{node.node_id}" for node in snapshot.nodes if node.usage is None}
    return unknown | without_room(snapshot) | {one.subject for one in outlooks(snapshot, _CLEARING_RATE_FACTOR)}


def _rough(days: float) -> str:
    seconds = round(days * DAY_S)
    for unit, unit_s in (("days", DAY_S), ("hours", 3600)):
        if seconds >= 2 * unit_s:
            return number_of(seconds // unit_s, unit)
    return number_of(max(1, seconds // 60), "minutes")


def _main_growth(forecast: Forecast, days: float) -> dict[str, float]:
    """Return by how many bytes each kind of data grows, without the kinds that hardly matter."""
    growth = forecast.growth_bytes(days if forecast.room_bytes > 0 else max(1, days))
    least_bytes = _NAMED_SHARE * sum(growth.values())
    return {kind: growth[kind] for kind in growth if growth[kind] >= least_bytes}


def _retention_options(forecast: Forecast, kinds: Collection[str]) -> defaultdict[str, dict[str, str]]:
    """Return the options that shorten retentions, by command and store.

    If nothing fits, streams and summaries stay as they are, because sinks will pause and need the streams.
    """
    plan, fits = forecast.proposal()
    options: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for before, store in zip(forecast.stores, plan.stores, strict=True):
        if (days := min(store.retention_days, store.needed_days)) == before.retention_days:
            continue
        if store.kind == STREAMS and (fits or list(kinds) == [STREAMS]):
            options[store.command][store.name] = f"--retention {format_duration(round(days * DAY_MS))}"
        elif store.kind == POSTGRES and (
            fits or days == store.needed_days or (POSTGRES in kinds and store.name != "hourly")
        ):
            options[store.command][store.name] = f"--set {store.name}_retention_days={days:g}"
    return options


def _remedy(forecast: Forecast, kinds: Collection[str], *, is_urgent: bool) -> str:
    plan, fits = forecast.proposal()
    options = _retention_options(forecast, kinds)
    for command in {store.command for store in plan.stores if store.kind == POSTGRES} & options.keys():
        options[command] |= {"yes": "--yes"} if is_urgent else {}
    steps = [_BY_HAND[kind] for kind in kinds if kind in _BY_HAND]
    if any(store.is_retention_failing for store in forecast.stores):
        steps.insert(0, _REPAIR_RETENTION)
    if not steps and not fits:
        steps.append("No retention fits, so enlarge the disk or send less.")
    if (backups := plan.backups) and backups != forecast.backups and (fits or BACKUPS in kinds):
        options[backups.command]["keep"] = f"--keep {backups.keep}"
        logs_bytes = backups.fixed_bytes + sum(one.size_bytes for one in forecast.stores if one.kind == STREAMS)
        if logs_bytes > forecast.room_bytes:
            steps.append("The backup command makes a new backup, so delete the oldest ones before it.")
    commands = " and ".join(f"`{command} {' '.join(given.values())}`" for command, given in options.items())
    lead = "This retention fits" if fits else "This deletes older data, if there is any"
    steps.append(f"{lead}: {commands}." if commands else f"See {_PAGE}.")
    stores = [one for one in forecast.worth_compacting() if POSTGRES in kinds or one.command in options]
    return " ".join(_with_compact_history(steps, stores, forecast.room_bytes) if stores else steps)


def _with_compact_history(steps: Sequence[str], stores: Sequence[Store], room_bytes: float) -> list[str]:
    """The other steps always stay, because the gain depends on how often each sensor sends, which no report has."""
    commands = " and ".join(f"`{one.command} --set compact_history=true`" for one in stores)
    offer = (
        "deletes nothing, and values take about a third of the space if sensors send a few each minute. "
        f"Read what it changes in `tidegate manual data/compact-history`, and run {commands}."
    )
    if (needed_bytes := _PACKS_SHARE * sum(one.size_bytes for one in stores)) < room_bytes:
        return [f"First consider compact history. It {offer} The rest applies if that is not enough.", *steps]
    return [*steps, f"Once there is room for {size(round(needed_bytes))} more, consider compact history. It {offer}"]


def _pause_report(group: GroupView) -> SinkReport | None:
    current = group.sink_reports if len(group.members) > 1 else group.sink_reports[: len(group.members)]
    return next((one for one in current if one.usage and one.usage.paused_since_ms), None)


def has_countdown(snapshot: Snapshot, group: GroupView) -> bool:
    """Whether `paused_sinks` says when retention reaches the group. That is more exact than its events' own times."""
    return _pause_report(group) is not None and any(_deadlines(snapshot, group, 0))


def paused_sinks(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the sinks that wait for room, and how long their events stay in the core."""
    for group in snapshot.groups:
        if (report := _pause_report(group)) is None or (usage := report.usage) is None:
            continue
        subject, sink = f"group:{group.name}", f"{report.sink} sink of group {group.name}"
        text = f"The {sink} is paused, because its disk has only {size(usage.disk.free_bytes)} free."
        hint = _sql_remedy(snapshot, group, usage) if report.sink == "postgres" else _BY_HAND[PARQUET]
        hint += f" The sink resumes by itself; see {_PAGE}."
        if first := min(_deadlines(snapshot, group, report.time_ms - usage.paused_since_ms), default=None):
            loss = f"unread events of stream {first.stream} in {_rough(first.left_days)}."
            text += f" Retention deletes its {loss}"
            if first.left_days < first.whole_days / 2:
                yield Finding(causes.PAUSE_OUTLASTS_RETENTION, subject, f"The paused {sink} will lose {loss}", hint)
        yield Finding(
            causes.SINK_PAUSED, subject, text + held_text(group), hint + release_hint(group), usage.paused_since_ms
        )


def _sql_remedy(snapshot: Snapshot, group: GroupView, usage: SinkUsage) -> str:
    if database_outage(group, snapshot.now_ms):
        return "First bring the database back; the notice about its outage says how."
    wal = next((one for one in usage.stores if one.name == "wal"), None)
    if wal and wal.holder:
        return (
            f"PostgreSQL keeps its write-ahead log for {wal.holder}, and deleting rows would add to that log. "
            "Repair or remove that first, and run CHECKPOINT."
        )
    if failing_retentions(group):
        return _REPAIR_RETENTION
    by_hand = f"Free {size(missing_bytes(usage))} or more, or enlarge the disk"
    if not (tables := [one for one in usage.stores if one.kept_percents]):
        return f"{by_hand}."
    if found := relief(usage, unread_events(group).total()):
        freed = f"about {size(found.freed_bytes)}"
        if not found.days:
            return (
                f"The retention in force gives {freed} back, and the sink is working on that. "
                "If the free space does not grow, read the sink's log, and look for a long transaction."
            )
        options = " ".join(f"--set {name}_retention_days={days}" for name, days in found.days.items())
        command = f"{sink_service(group).install_command} {options} --yes"
        return f"{by_hand}. Or delete older data, which frees {freed}: `{command}`."
    if relief(usage._replace(stores=tuple(one._replace(can_shrink=True) for one in tables)), 0):
        return f"{by_hand}. No retention gives space back, because the sink may not compact its tables."
    tables_size = size(sum(one.size_bytes for one in tables))
    remedy = f"{by_hand}. No retention of a day or more frees that much, and the sink's tables take {tables_size}."
    if wal and (wal_bytes := min(wal.size_bytes, wal.size_bytes_max)) > missing_bytes(usage):
        remedy += f" The write-ahead log takes up to {size(wal_bytes)}, which a lower max_wal_size reduces."
    return remedy


class _Deadline(NamedTuple):
    left_days: float
    whole_days: float
    stream: str


def _deadlines(snapshot: Snapshot, group: GroupView, paused_ms: int) -> Iterator[_Deadline]:
    """Estimate when each retention reaches the group, from arrival rates. Event times may be wrong by years."""
    unread = unread_events(group)
    for stream in (one for node in snapshot.nodes if node.usage for one in node.usage.streams if unread[one.name]):
        events_per_day, bytes_per_day = (
            next(filter(None, reversed(rates)), 0) for rates in (stream.events_per_day, stream.bytes_per_day)
        )
        oldest_days = stream.age_ms / DAY_MS
        lag_days = unread[stream.name] / events_per_day if events_per_day else oldest_days
        if stream.retention_ms >= 0 and stream.name not in {one.stream for one in group.held}:
            days = stream.retention_ms / DAY_MS
            yield _Deadline(days - min(oldest_days, max(lag_days, paused_ms / DAY_MS)), days, stream.name)
        if stream.retention_bytes >= 0 and bytes_per_day:
            days = stream.retention_bytes / bytes_per_day
            yield _Deadline(days - lag_days, days, stream.name)
