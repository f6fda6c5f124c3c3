"""Makes the journal's open alarms those that the engine has, after edits and crashes. It does no I/O."""

from collections.abc import Container, Iterator, Mapping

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
        elif complete_ms.get(alarm.site, 0) > alarm.written_ms:
            reason = "the present rules do not call for it"
        else:
            continue
        closed.append(alarm.model_copy(update={"state": "cleared", "reason": reason, "late": False}))
    return closed


def awaited_progress(engine: Engine, ledger: Ledger) -> dict[str, int]:
    """Return the progress that `closures` needs from each site to decide on the open alarms that no series has."""
    held = {episode.id for one in engine.troubled() for episode in one.all_episodes() if episode.raised_ms is not None}
    times_ms: dict[str, int] = {}
    for alarm in ledger.open.values():
        if (alarm.rule != STATUS_RULE or alarm.topic) and alarm.id not in held:
            times_ms[alarm.site] = max(times_ms.get(alarm.site, 0), alarm.written_ms + 1)
    return times_ms


def reopenings(engine: Engine, ledger: Ledger, sites: Container[str]) -> Iterator[Change]:
    """Raise again, under a new id, what is still wrong although its alarm was closed under other rules.

    The engine must have had all events that an earlier instance had, because one of them may have ended the alarm.
    """
    for series in engine.troubled():
        if series.site in sites:
            closed = [one for one in series.all_episodes() if one.id in ledger.cleared and one.ended_ms is None]
            for episode in closed:
                while episode.id in ledger.cleared:
                    episode.id = alarm_id(episode.id)
            if closed:
                yield from (Change(alarm, alarm.raised_ms) for alarm in series.raised())
