"""Checks at each handshake that the core still has what it acknowledged, and starts a repair if not. No I/O.

    due --short--> deep --short--> (former) --> repair --> due
     |              |
     +--------------+--> passed, or unknown

`due` sends the newest receipts, and `deep` all of them. `former` asks about those of an earlier loss, if there was one.
A stream is paused in these stages, so that no new event overtakes a missing one. A stream that has passed is checked
again in each later handshake, and goes on meanwhile (ADR 0054).
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from tidegate_edge.event_log.resend.receipts import NO_OFFSET, NOWHERE, Acknowledgement, Place, Receipts
from tidegate_edge.uplink.window import Window
from tidegate_runtime.backoff import Backoff
from tidegate_wire.uplink.messages import Welcome
from tidegate_wire.uplink.receipts import (
    NEEDS_SAMPLES,
    UNKNOWN,
    Check,
    Receipt,
    ReceiptAnswer,
    Shortfall,
    StreamReceipts,
)

HELLO_SAMPLES: Final = 1_000
"""A `Hello` takes no further stream once it has this many receipts and samples, which are about 20 kB."""

UNKNOWN_PAUSE_MS: Final = Backoff(first=60_000.0, longest=3_600_000.0)
"""The pause before a check with an unknown result is repeated. It doubles each time."""

REASON_LENGTH_MAX: Final = 500

Stage = Literal["due", "deep", "former", "repair", "passed", "unknown"]


@dataclass(frozen=True, slots=True)
class Finding:
    """What a stream's repair has to deal with. Without `cause`, the core lacks nothing new."""

    cause: str = ""
    held: Mapping[tuple[int, int], int] = field(default_factory=dict)
    """How many records the core has left, for each producer id and partition of which it lacks some."""
    former_held: Mapping[tuple[int, int], int] = field(default_factory=dict)
    """The same for the former trails."""
    absent: frozenset[tuple[int, int]] = frozenset()
    """The chains in those partitions that have only batches in flight, none of which the core has."""


@dataclass(slots=True)
class _Stream:
    stage: Stage = "due"
    asked: tuple[Receipt, ...] | None = None
    """The receipts in the pending `Hello`."""
    has_gone_unchecked: bool = False
    """Whether batches were stored after a handshake without a result. The newest receipts then prove too little."""
    is_former_due: bool = False
    """Whether the core may have changed since the former receipts were last checked."""
    is_refused: bool = False
    reason: str = ""
    finding: Finding | None = None
    is_repair_running: bool = False
    place: Place = NOWHERE


class Checks:
    """Owns the check of each stream.

    `receipts(stream)` returns its receipts as the log has them. `owes(stream)` tells whether it has events to resend.
    `confirm(stream)` is called with each new evidence that the core has all of its delivered events.
    """

    def __init__(
        self,
        window: Window,
        streams: Iterable[str],
        receipts: Callable[[str], Receipts],
        owes: Callable[[str], bool],
        confirm: Callable[[str], None] = lambda _name: None,
    ) -> None:
        self._confirm = confirm
        self._owes = owes
        self._window = window
        self._streams = {name: _Stream() for name in sorted(streams, key=window.priority, reverse=True)}
        self._receipts = receipts
        self._unknown_pause_ms = UNKNOWN_PAUSE_MS.first

    def doubt(self) -> bool:
        """Pause all streams until the next check. Return whether one of them was not waiting for that already."""
        is_news = False
        for name, stream in self._streams.items():
            stream.asked, stream.is_former_due = None, True
            if not stream.is_repair_running:
                is_news |= not _is_paused(stream)
                self._enter(name, "deep" if stream.stage in ("deep", "former") else "due")
        return is_news

    def ask(self) -> tuple[str, dict[str, StreamReceipts]]:
        """Return `cluster` and `receipts` for a `Hello`. Streams that wait for it go first."""
        cluster, samples, asked = None, 0, {}
        for name, stream in sorted(self._streams.items(), key=lambda item: not _is_waiting(item[1])):
            stream.asked = None
            if stream.stage == "repair":
                continue
            known = self._known(name)
            place = known.former.place if stream.stage == "former" else known.place
            if not known.trails and stream.stage != "former":
                stream.asked = ()
            elif cluster in (None, place.cluster) and samples < HELLO_SAMPLES:
                cluster = place.cluster
                stream.asked = self._to_ask(name, known)
                samples += sum(1 + len(one.samples) for one in stream.asked)
                asked[name] = StreamReceipts(place.topic_id, stream.asked)
        return cluster or "", asked

    def welcomed(self, welcome: Welcome) -> None:
        """Take the answer to the last `ask`."""
        granted = {info.name for info in welcome.streams} - welcome.refused_streams.keys()
        for name, stream in self._streams.items():
            asked, stream.asked = stream.asked, None
            stream.is_refused = name not in granted
            known, was_former = self._known(name), stream.stage == "former"
            if stream.stage == "repair":
                continue
            if not known.trails and stream.stage in ("due", "deep"):
                self._pass(name)
            elif stream.is_refused and (known.trails or stream.stage == "former"):
                stream.reason = "the bridge refuses the stream"
                self._enter(name, "due")
            elif asked and (not _is_paused(stream) or asked == self._to_ask(name, known)):  # else a late ack has come
                self._judge(name, asked, welcome.verdicts.get(name))
            elif not known.trails and self.is_sound(name):  # without receipts, no check can ever ask for its events
                self._confirm(name)
            # Until a loss is repaired, the batches that are stored but not settled belong to the earlier place.
            is_sound = not self.is_open(name) or (stream.stage == "former" and stream.finding is None)
            if asked is not None and not was_former and is_sound:
                same_id = known.place.topic_id if known.place.cluster == welcome.cluster else ""
                stream.place = Place(welcome.cluster, welcome.topic_ids.get(name, same_id))

    def stored(self, name: str) -> None:
        """Note an acknowledged batch. After a loss, the bridge would have asked for a check instead."""
        if self.is_sound(name):
            self._confirm(name)

    def is_sound(self, name: str) -> bool:
        """Whether a stream has passed its last check, awaits no other, and has nothing to resend."""
        stream = self._streams.get(name)
        return stream is not None and stream.stage == "passed" and not (stream.asked or self._owes(name))

    def next_check_ms(self, now_ms: float) -> float | None:
        """After a `Welcome`, return when the next `Hello` is needed."""
        if any(map(_is_waiting, self._streams.values())):
            return now_ms
        if all(stream.stage != "unknown" for stream in self._streams.values()):
            self._unknown_pause_ms = UNKNOWN_PAUSE_MS.first
            return None
        pause_ms = self._unknown_pause_ms
        self._unknown_pause_ms = UNKNOWN_PAUSE_MS.after(pause_ms)
        return now_ms + pause_ms

    def release(self, now_ms: float, name: str) -> None:
        """Start a resend that an operator has released, once the stream is checked."""
        stream = self._streams[name]
        if stream.stage in ("passed", "unknown") and not stream.is_refused:
            stream.asked = None
            self._prepare(name, Finding())
            self._window.hello_by(now_ms)

    def resume(self, name: str) -> None:
        """Go on with a repair that an earlier process has begun, before anything else."""
        self._repair(name, Finding())
        self._streams[name].is_repair_running = True

    def begin_repair(self, name: str) -> Finding:
        """Return what the repair that the window asks for has to do."""
        stream = self._streams[name]
        stream.is_repair_running = True
        return stream.finding or Finding()

    def repaired(self, now_ms: float, name: str) -> None:
        """Note that a repair has ended. The core may have changed again meanwhile."""
        self._streams[name].is_repair_running = False
        self._window.repaired(now_ms, name)
        self._enter(name, "due")
        self._window.hello_by(now_ms)

    def place(self, name: str) -> Place:
        """Where a stream's batches are stored now."""
        return self._streams[name].place

    def is_open(self, name: str) -> bool:
        """Whether a stream's check or repair is still going on."""
        return name in self._streams and self._streams[name].stage not in ("passed", "unknown")

    @property
    def unproven(self) -> dict[str, str]:
        """The streams whose earlier events are not known to be in the core, each with its `Check`.

        That includes a stream that is asked about again. The bridge trusts the reports that follow a `Hello`, and it
        can't know whether its answer has arrived.
        """
        return {
            name: Check.UNKNOWN if stream.stage == "unknown" or stream.is_refused else Check.PENDING
            for name, stream in self._streams.items()
            if stream.asked or stream.stage == "repair" or (stream.stage != "passed" and self._known(name).trails)
        }

    @property
    def trouble(self) -> str:
        """Why a result is unknown."""
        unknown = (name for name, check in self.unproven.items() if check == Check.UNKNOWN)
        return next((f"{name}: {self._streams[name].reason}"[:REASON_LENGTH_MAX] for name in unknown), "")

    def _enter(self, name: str, stage: Stage) -> None:
        stream = self._streams[name]
        stream.stage = stage
        self._window.pause(name, is_paused=_is_paused(stream))

    def _known(self, name: str) -> Receipts:
        """Return the log's receipts, with the stored batches whose set is not settled yet."""
        receipts = self._receipts(name)
        for flight in self._window.flights(name):
            if flight.fate == "stored":
                batch, ack = flight.batch, Acknowledgement(NO_OFFSET if flight.offset is None else flight.offset)
                receipts = receipts.at(self.place(name)).after(batch, ack, batch.record_count, batch.last_sequence)
        return receipts

    def _to_ask(self, name: str, known: Receipts) -> tuple[Receipt, ...]:
        stream = self._streams[name]
        if stream.stage == "former":
            return tuple(trail.receipt(with_all_samples=True) for trail in known.former.trails)
        if stream.stage != "deep":
            trails = (
                known.trails if stream.has_gone_unchecked else {one.partition: one for one in known.trails}.values()
            )
            return tuple(trail.receipt(with_all_samples=False) for trail in trails)
        receipts = [trail.receipt(with_all_samples=True) for trail in known.trails]
        if known.place.cluster == self._window.cluster:
            chains = {(one.batch.partition, one.batch.producer_id) for one in self._window.flights(name)}
            receipts += [Receipt(*chain, 0) for chain in sorted(chains - {one[:2] for one in receipts})]
        return tuple(receipts)

    def _judge(self, name: str, asked: tuple[Receipt, ...], verdict: ReceiptAnswer | None) -> None:
        stream = self._streams[name]
        if verdict is None:
            verdict = ReceiptAnswer(tuple(one.records for one in asked))
        elif len(verdict.held) != len(asked):
            verdict = ReceiptAnswer((UNKNOWN,) * len(asked), reason="the bridge's answer does not fit the receipts")
        answers = list(zip(asked, verdict.held, strict=True))
        short = {
            (one.producer_id, one.partition): max(0, held)
            for one, held in answers
            if held == NEEDS_SAMPLES or 0 <= held < one.records
        }
        if stream.stage == "former":
            counts = {(one.producer_id, one.partition): held for one, held in answers}
            self._judge_former(name, {} if verdict.cause == Shortfall.MOVED else counts)
        elif verdict.cause == Shortfall.MOVED:
            self._repair(name, Finding(Shortfall.MOVED))
        elif short and stream.stage != "deep":
            self._enter(name, "deep")
        elif short:
            partitions = {partition for _, partition in short}
            absent = frozenset(
                (one.producer_id, one.partition)
                for one, held in answers
                if one.partition in partitions and not one.records and held <= 0
            )
            stream.has_gone_unchecked = False
            self._prepare(name, Finding(verdict.cause, short, absent=absent))
        else:
            is_unknown = UNKNOWN in {one.partition: held for one, held in answers if one.records}.values()
            stream.has_gone_unchecked, stream.reason = is_unknown, verdict.reason
            if is_unknown:
                self._enter(name, "unknown")
            else:
                self._pass(name)

    def _pass(self, name: str) -> None:
        """End a check that found nothing missing. The core may also have regained what the stream still owes."""
        stream = self._streams[name]
        self._window.checked(name, was_deleted=False)
        if stream.is_former_due and not stream.is_refused and self._receipts(name).former.trails and self._owes(name):
            stream.finding = None
            self._enter(name, "former")
        else:
            self._enter(name, "passed")
            if self.is_sound(name):
                self._confirm(name)

    def _judge_former(self, name: str, held: Mapping[tuple[int, int], int]) -> None:
        stream, receipts = self._streams[name], self._receipts(name)
        stream.is_former_due = False
        known = {trail[:2]: trail.records for trail in receipts.trails}
        has_regained = any(
            min(held.get(one[:2], 0), one.records) > known.get(one[:2], one.marks[0].records)
            for one in receipts.former.trails
        )
        if stream.finding is None and not has_regained:
            self._enter(name, "passed")
        else:
            self._repair(name, replace(stream.finding or Finding(), former_held=held))

    def _prepare(self, name: str, finding: Finding) -> None:
        """Start a repair, after a handshake about the former receipts if there are any."""
        if self._receipts(name).former.trails:
            self._streams[name].finding = finding
            self._enter(name, "former")
        else:
            self._repair(name, finding)

    def _repair(self, name: str, finding: Finding) -> None:
        stream = self._streams[name]
        stream.stage, stream.finding = "repair", finding
        self._window.checked(name, was_deleted=finding.cause == Shortfall.DELETED)
        self._window.repair(name, {**finding.held, **dict.fromkeys(finding.absent, 0)})


def _is_paused(stream: _Stream) -> bool:
    return stream.stage in ("due", "deep", "former")


def _is_waiting(stream: _Stream) -> bool:
    """Whether another handshake would let the stream go on. A refused stream is retried at its own pace."""
    return _is_paused(stream) and not stream.is_refused
