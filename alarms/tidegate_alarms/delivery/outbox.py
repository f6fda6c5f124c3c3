"""Decides what one recipient is sent next, and when. It does no I/O.

The caller gives it the journal's records with `take`, and asks for `next_batch` about once a second. It answers each
batch with `confirm` or `fail` before any other call but `changes`. It stores `changes`, and after them its position in
the journal. A successor gets what was stored, takes the records from that position on, and then calls `reconcile`.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from pydantic import BaseModel

from tidegate.alarms import Alarm
from tidegate_alarms.delivery.pacing import RETRY_MS, Failure, Limits, Pacing
from tidegate_alarms.mutes import Mute
from tidegate_alarms.restore_notice import is_restore_notice, with_open_count
from tidegate_runtime.desired.scope import Labels

ENDED_MAX: Final = 10_000
"""With this many ended alarms waiting, further records wait in the journal."""
SETTLE_MS: Final = 15_000
"""A raise from a mute that is already over waits this long for its clear."""
GIVE_UP_MS: Final = 3_600_000


class Entry(BaseModel):
    """What is stored about an alarm that is open, or whose clear is unsent."""

    raised: Alarm
    cleared: Alarm | None = None
    raised_order: int = 0
    cleared_order: int = 0
    sent_ms: int | None = None
    """When the recipient confirmed the raise, or the last reminder."""
    labels: dict[str, str] | None = None
    """The site's labels and the severity at the first attempt. With `is_late` they identify an alert, so they stay."""
    is_late: bool = False
    is_overdue: bool = False
    """Whether it had ended when the recipient confirmed the raise."""
    was_tried: bool = False
    """Whether a message with the raise has gone out. It may have arrived, although it was not confirmed."""
    is_due_again: bool = False
    """Whether the notice about a restore has promised to repeat the raise."""

    @property
    def may_be_sent(self) -> bool:
        """Whether the recipient may have the raise. Then neither a mute nor its settings keep the clear from it."""
        return self.was_tried or self.sent_ms is not None

    @property
    def id(self) -> str:
        """The alarm's id."""
        return self.raised.id

    @property
    def unsent(self) -> list[tuple[int, Alarm]]:
        """The records that the recipient lacks, each after its rank in the journal."""
        raised = [(self.raised_order, self.raised)] if self.sent_ms is None else []
        return raised + ([(self.cleared_order, self.cleared)] if self.cleared else [])


class Batch(NamedTuple):
    """The content of one message."""

    entries: Sequence[Entry]
    bytes_max: int
    held: Collection[str] = ()
    """The ids of ended alarms that the recipient is to show as open for now."""
    current: Mapping[str, Alarm] = {}
    """The open alarms by id, with their latest values."""

    @property
    def records(self) -> list[Alarm]:
        """The records in the journal's order. A reminder is the raise again, with the latest value."""
        ranked = [
            pair
            for one in self.entries
            for pair in one.unsent or [(one.raised_order, self.current.get(one.id, one.raised))]
        ]
        return [record for _, record in sorted(ranked, key=lambda pair: pair[0])]

    @property
    def reminded(self) -> set[str]:
        """The ids of the reminders."""
        return {one.id for one in self.entries if not one.unsent}


@dataclass(slots=True)
class _Attempts:
    """What an instance knows of an entry, and does not store."""

    taken_ms: int
    refreshed_ms: int | None = None
    alone: int = 0
    was_refused: bool = False


@dataclass(slots=True)
class _Refusal:
    reason: str
    others_pass_ms: int | None = None
    """When the recipient first confirmed another message afterwards."""


class Outbox:
    """The alarms of one recipient. Times are by the wall clock.

    Args:
        limits: What the recipient accepts and asks for.
        wants: Whether the recipient gets an alarm of a site with these labels.
        saved: The entries of a predecessor. Each value of `changes` is one as JSON.
        now_ms: The time of the start.
    """

    def __init__(
        self, limits: Limits, wants: Callable[[Alarm, Labels], bool], saved: Iterable[Entry], now_ms: int
    ) -> None:
        self._limits, self._wants, self._pacing = limits, wants, Pacing(limits)
        self._entries = {one.id: one for one in saved}
        self._attempts = {key: _Attempts(now_ms) for key in self._entries}
        self._unwanted: dict[str, Alarm] = {}
        """The open alarms that a change of labels could bring in."""
        self._labels: Mapping[str, Labels] = {}
        self._is_filtered = False
        self._order = max((max(one.raised_order, one.cleared_order) for one in self._entries.values()), default=0)
        self._changed: set[str] = set()
        self._failure = ""
        self._aside: dict[str, _Refusal] = {}
        """The alarms that were refused even alone. They are retried when nothing else is due."""
        self._aside_tried_ms = self._aside_delay_ms = 0
        self.is_idle = False
        """Whether the last `next_batch` has found nothing to send or to retry."""

    @property
    def failure(self) -> str:
        """Why something that is due has not arrived, or the empty text."""
        if self._failure or not self._aside:
            return self._failure
        key, refusal = next(iter(self._aside.items()))
        alarm = self._entries[key].raised
        place = f" at {alarm.site}" if alarm.site else ""
        more = f", and {len(self._aside) - 1:,} more" if len(self._aside) > 1 else ""
        return f"{refusal.reason} It refuses the alarm {key} ({alarm.rule}{place}){more}."

    @property
    def entries(self) -> Collection[Entry]:
        """The alarms that are open, or whose clear is unsent."""
        return self._entries.values()

    @property
    def is_full(self) -> bool:
        """Whether the caller should wait with further records."""
        return sum(one.cleared is not None for one in self._entries.values()) >= ENDED_MAX

    def is_wanted(self, alarm: Alarm) -> bool:
        """Whether the recipient gets an alarm."""
        return is_restore_notice(alarm) or self._wants(alarm, self._labels.get(alarm.site, {}))

    def relabel(self, labels: Mapping[str, Labels]) -> None:
        """Take the labels of all sites."""
        if labels != self._labels:
            self._labels, self._is_filtered = dict(labels), False

    def take(self, records: Iterable[Alarm], now_ms: int) -> None:
        """Take the journal's next records."""
        self._filter(now_ms)
        for record in records:
            self._order += 1
            entry = self._entries.get(record.id)
            if record.state == "cleared":
                self._unwanted.pop(record.id, None)
                if entry and not entry.cleared:
                    entry.cleared, entry.cleared_order = record, self._order
                    self._changed.add(record.id)
            elif entry is None and self.is_wanted(record):
                self._entries[record.id] = Entry(raised=record, raised_order=self._order)
                self._attempts[record.id] = _Attempts(now_ms)
                self._changed.add(record.id)
            elif entry is None:
                self._unwanted[record.id] = record

    def reconcile(self, open_alarms: Mapping[str, Alarm], now_ms: int) -> None:
        """Take the alarms that are open after the records so far, by id, and close any other.

        Their rules may have been edited. A new severity can bring an alarm in, and one that is here already stays.
        """
        closed = {"state": "cleared", "reason": "its records have expired or were lost", "written_ms": now_ms}
        lost = [one.raised for key, one in self._entries.items() if not one.cleared and key not in open_alarms]
        self.take([*(one.model_copy(update=closed) for one in lost), *open_alarms.values()], now_ms)
        for key, entry in self._entries.items():
            now, old = open_alarms.get(key, entry.raised), entry.raised
            if (now.severity, now.message) != (old.severity, old.message):
                entry.raised = old.model_copy(update={"severity": now.severity, "message": now.message})
                self._changed.add(key)

    def changes(self) -> dict[str, bytes | None]:
        """Return the entries that have changed since the last call, by id. None deletes one."""
        changed, self._changed = sorted(self._changed), set()
        return {key: one.model_dump_json().encode() if (one := self._entries.get(key)) else None for key in changed}

    def next_batch(self, now_ms: int, mutes: Iterable[Mute] = ()) -> Batch | None:
        """Return what to send now, if anything."""
        self._filter(now_ms)
        due = self._due(now_ms, mutes)
        self._aside = {one.id: self._aside[one.id] for one in due if one.id in self._aside}
        usual = [one for one in due if one.id not in self._aside]
        self.is_idle = not due
        if not usual:
            self._failure = ""
            self._pacing.rest()
        if not due or not self._pacing.is_ready(now_ms):
            return None
        if usual:
            chosen = [self._next_alone(usual)] if self._pacing.is_probing else self._fitting(usual)
        elif _has_passed(self._aside_delay_ms, self._aside_tried_ms, now_ms):
            chosen = [self._next_alone(due)]
        else:
            return None
        for entry in chosen:
            if not entry.may_be_sent:
                entry.was_tried = True
                self._changed.add(entry.id)
            if is_restore_notice(entry.raised):
                self._count_open(entry, due)
            if self._limits.refresh_ms and entry.labels is None:
                labels = self._labels.get(entry.raised.site, {})
                entry.labels = {"site_severity" if name == "severity" else name: one for name, one in labels.items()}
                entry.labels["severity"] = entry.raised.severity
                entry.is_late = entry.raised.late or entry.cleared is not None
                self._changed.add(entry.id)
        return Batch(chosen, self._pacing.bytes_max, {one.id for one in chosen if self._is_held(one, now_ms)})

    def confirm(self, batch: Batch, now_ms: int) -> bool:
        """The recipient has accepted the message. Return whether it did more than to keep alerts alive."""
        if batch.entries[0].id in self._aside:  # so the fault was the recipient's, and the others may pass too
            self._aside.clear()
        for refusal in self._aside.values():
            refusal.others_pass_ms = refusal.others_pass_ms or now_ms
        self._failure, self._aside_delay_ms, is_refresh = "", 0, True
        if any(is_restore_notice(one.raised) for one in batch.entries) and not self._limits.refresh_ms:
            for entry in self._entries.values():
                entry.is_due_again = entry.may_be_sent
            self._changed |= self._entries.keys()
        for entry in batch.entries:
            entry.is_due_again = False
            self._attempts[entry.id] = _Attempts(now_ms, refreshed_ms=now_ms)
            if entry.cleared and entry.id not in batch.held:
                is_refresh = False
                self._remove(entry.id)
            elif entry.sent_ms is None or not self._limits.refresh_ms:
                entry.sent_ms, entry.is_overdue, is_refresh = now_ms, entry.cleared is not None, False
                self._changed.add(entry.id)
        self._pacing.confirm(now_ms, is_counted=not is_refresh)
        return not is_refresh

    def fail(self, batch: Batch, failure: Failure, now_ms: int) -> Alarm | None:
        """The message was not confirmed. Return the alarm that is given up because of that, if any."""
        first = batch.entries[0]
        if refusal := self._aside.get(first.id):
            self._aside_tried_ms, self._aside_delay_ms = now_ms, RETRY_MS.after(self._aside_delay_ms)
            is_hopeless = now_ms - (refusal.others_pass_ms or now_ms) >= GIVE_UP_MS and failure.reason == refusal.reason
            if first.cleared and is_hopeless:
                self._remove(first.id)
                return first.cleared
            return None
        self._failure = failure.reason
        if not self._pacing.is_refusal(failure):
            self._pacing.back_off(failure, now_ms)
            return None
        for entry in batch.entries:
            self._attempts[entry.id].was_refused = True
        if not self._pacing.shrink(len(batch.entries), min(failure.size_bytes or batch.bytes_max, batch.bytes_max)):
            self._aside[first.id] = _Refusal(failure.reason)
            self._aside_tried_ms, self._aside_delay_ms = now_ms, RETRY_MS.first
            self._pacing.start_over(now_ms)
        return None

    def _count_open(self, notice: Entry, due: Iterable[Entry]) -> None:
        """Add to the notice about a restore how many open alarms the recipient has, or is about to get."""
        told = {one.id: one for one in self._entries.values() if one.may_be_sent} | {one.id: one for one in due}
        count = sum(not one.cleared and one is not notice for one in told.values())
        notice.raised = with_open_count(notice.raised, count)
        notice.cleared = notice.cleared and with_open_count(notice.cleared, count)

    def _filter(self, now_ms: int) -> None:
        """Apply new labels or settings. An alarm that was sent stays, so that its clear follows."""
        if self._is_filtered:
            return
        others, self._unwanted, self._is_filtered = list(self._unwanted.values()), {}, True
        for entry in list(self._entries.values()):
            if not entry.may_be_sent and not self.is_wanted(entry.raised):
                self._remove(entry.id)
                others += [] if entry.cleared else [entry.raised]
        self.take(others, now_ms)

    def _remove(self, key: str) -> None:
        del self._entries[key], self._attempts[key]
        self._aside.pop(key, None)
        self._changed.add(key)

    def _due(self, now_ms: int, mutes: Iterable[Mute]) -> list[Entry]:
        """Drop what will never be sent. Return the news in order, and then the repetitions."""
        by_site: dict[str, list[Mute]] = {}
        for mute in sorted(mutes, key=lambda one: one.from_ms):
            by_site.setdefault(mute.site, []).append(mute)
        news, repeated = [], []
        for entry in list(self._entries.values()):
            own = [one for one in by_site.get(entry.raised.site, ()) if one.covers(entry.raised)]
            if self._is_needless(entry, own, now_ms):
                self._remove(entry.id)
            elif self._is_news(entry, own, now_ms):
                news.append(entry)
            elif self._is_repeated(entry, own, now_ms):
                repeated.append(entry)
        return sorted(news, key=lambda one: one.unsent[0][0]) + repeated

    def _is_needless(self, entry: Entry, mutes: Sequence[Mute], now_ms: int) -> bool:
        if not entry.cleared:
            return False
        if entry.sent_ms is not None:
            return not self._limits.takes_clears
        ended_ms = entry.cleared.ended_ms or entry.cleared.written_ms or now_ms
        return not entry.was_tried and _is_muted(mutes, entry.raised.raised_ms, ended_ms)

    def _is_news(self, entry: Entry, mutes: Sequence[Mute], now_ms: int) -> bool:
        if entry.sent_ms is not None:
            return entry.cleared is not None and not self._is_held(entry, now_ms)
        if entry.cleared or entry.is_due_again or not mutes:
            return True
        taken_ms = self._attempts[entry.id].taken_ms
        may_be_over = _is_muted(mutes, entry.raised.raised_ms) and not _is_muted(mutes, taken_ms)
        return not _is_muted(mutes, now_ms) and (not may_be_over or _has_passed(SETTLE_MS, taken_ms, now_ms))

    def _is_repeated(self, entry: Entry, mutes: Sequence[Mute], now_ms: int) -> bool:
        if entry.sent_ms is None:
            return False
        if self._limits.refresh_ms:  # also during a mute, because the alert would otherwise look resolved
            return _has_passed(self._limits.refresh_ms, self._attempts[entry.id].refreshed_ms, now_ms)
        is_time = self._limits.remind_ms > 0 and _has_passed(self._limits.remind_ms, entry.sent_ms, now_ms)
        return entry.is_due_again or (is_time and not _is_muted(mutes, now_ms) and self.is_wanted(entry.raised))

    def _is_held(self, entry: Entry, now_ms: int) -> bool:
        if not (self._limits.hold_ms and entry.cleared):
            return False
        if entry.sent_ms is None:
            return True
        return (entry.is_late or entry.is_overdue) and not _has_passed(self._limits.hold_ms, entry.sent_ms, now_ms)

    def _fitting(self, due: list[Entry]) -> list[Entry]:
        if len(self._aside) > 1:  # finding many refused alarms takes long, and new ones don't wait for that
            due = [one for one in due if not self._attempts[one.id].was_refused] or due
        chosen: list[Entry] = []
        room = self._limits.records_max
        for entry in due[: self._pacing.alarms_max]:
            if (room := room - (len(entry.unsent) or 1)) < 0 and chosen:
                break
            chosen.append(entry)
        return chosen

    def _next_alone(self, due: Sequence[Entry]) -> Entry:
        """The sensors take turns, the newest first. Each one's alarms stay in order."""
        firsts = {(one.raised.site, one.raised.sensor, one.raised.field): one for one in reversed(due)}
        entry = min(firsts.values(), key=lambda one: self._attempts[one.id].alone)
        self._attempts[entry.id].alone += 1
        return entry


def _has_passed(span_ms: int, since_ms: int | None, now_ms: int) -> bool:
    """A clock that is set far back ends the wait."""
    return since_ms is None or abs(now_ms - since_ms) >= span_ms


def _is_muted(mutes: Sequence[Mute], from_ms: int, until_ms: int = 0) -> bool:
    """Whether mutes, in the order of their starts, cover a moment or a whole period."""
    for mute in mutes:
        if mute.from_ms <= from_ms < mute.until_ms:
            if until_ms <= mute.until_ms:
                return True
            from_ms = mute.until_ms
    return False
