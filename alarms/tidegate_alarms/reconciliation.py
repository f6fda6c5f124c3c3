"""Makes the journal's open alarms those that the engine has, after edits and crashes. It does no I/O."""

from collections.abc import Container, Iterator, Mapping
from math import inf

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_alarms.engine import Engine
from tidegate_alarms.episodes import Change, alarm_id
from tidegate_alarms.ledger import Ledger


def closures(engine: Engine, ledger: Ledger, sites: Container[str], complete_ms: Mapping[str, int]) -> list[Alarm]:
    """Close the open alarms that no series has raised, unless the events that are read again may still raise them.

    The ledger must have all of the engine's changes. `sites` are those that exist.
    """
    dropped, engine.dropped = engine.dropped, {}
    alarms = [alarm for alarm in ledger.open.values() if alarm.rule != STATUS_RULE or alarm.topic]
    held = {episode.id: episode for one in engine.troubled() for episode in one.all_episodes()}
    successors = {_subject(alarm): alarm.id for alarm in alarms if alarm.id in held}
    rules, closed = {rule.name for rule in engine.rules}, []
    for alarm in alarms:
        if rules.isdisjoint(alarm.unapplied_rules or [alarm.rule]):
            reason = "its rule was removed"
        elif alarm.id in held and held[alarm.id].raised_ms is not None:
            continue
        elif alarm.id in dropped and alarm.id not in held:
            reason = dropped[alarm.id]
        elif alarm.site not in sites:
            reason = "its site was removed"
        elif complete_ms.get(alarm.site, 0) <= alarm.written_ms:
            continue
        elif (successor := successors.get(_subject(alarm), alarm.id)) != alarm.id:
            reason = f"the alarm {successor} replaces it"  # as when a site resends its events with another clock offset
        else:
            reason = "the present rules and the stored events do not call for it"
        closed.append(alarm.model_copy(update={"state": "cleared", "reason": reason, "late": False}))
    return closed


def awaited_progress(engine: Engine, ledger: Ledger) -> dict[str, int]:
    """Return the progress that `closures` and `reopenings` need from each site, where ledger and engine differ."""
    held = {episode.id for one in engine.troubled() for episode in one.all_episodes() if episode.raised_ms is not None}
    times_ms: dict[str, int] = {}
    for alarm in ledger.open.values():
        if (alarm.rule != STATUS_RULE or alarm.topic) and alarm.id not in held:
            times_ms[alarm.site] = max(times_ms.get(alarm.site, 0), alarm.written_ms + 1)
    for series in engine.troubled():
        if cleared_ms := max((ledger.cleared.get(one.id, 0) for one in series.all_episodes()), default=0):
            times_ms[series.site] = max(times_ms.get(series.site, 0), cleared_ms)
    return times_ms


def reopenings(engine: Engine, ledger: Ledger, sites: Container[str]) -> Iterator[Change]:
    """Raise again, under a new id, what is still wrong although its alarm was closed under other rules.

    The engine must have had all events that an earlier instance had, because one of them may have ended the alarm.
    A restored core lacks some of them, so an alarm whose end was seen waits for its site's progress beyond the clear.
    """
    for series in engine.troubled():
        if series.site in sites:
            complete_ms, is_reopened = engine.sites()[series.site].arrival.complete_ms, False
            for episode in series.all_episodes():
                while episode.ended_ms is None and ledger.cleared.get(episode.id, inf) <= complete_ms:
                    episode.id, is_reopened = alarm_id(episode.id), True
            if is_reopened:
                yield from (Change(alarm, alarm.raised_ms) for alarm in series.raised())


def _subject(alarm: Alarm) -> tuple[str, ...]:
    return alarm.rule, alarm.site, alarm.topic, alarm.device, alarm.field
