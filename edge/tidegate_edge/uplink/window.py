"""Decides when to start a handshake, which producer id to use, and which batches to build. No I/O; times are in ms.

The `Sender` manages each batch until the log has settled it. Kafka recognises duplicates of only a producer's last five
batches, and answers an older one as out of order. So the window never builds a batch that is further than that from the
stream's oldest unsettled one. That holds even if the batches between are settled, and however large the bridge's window
is, which all streams share.

A stream gets a new producer id only once its batches of earlier ids are settled. Other streams do not wait for that:
they request an id without it, and all streams move to one id afterwards (ADR 0003).
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from tidegate_edge.event_log.batches import RecordedBatch
from tidegate_edge.stream_policy import DEFAULT_POLICY, PRIORITY_DEFAULT, StreamPolicy
from tidegate_edge.uplink.in_flight import (
    TRIES_UNKNOWN,
    InFlightBatch,
    StreamWindow,
)
from tidegate_edge.uplink.link import FlowLimit
from tidegate_edge.uplink.outputs import (
    BuildBatchSet,
    Output,
    Reconnect,
    SendBatch,
    SendHello,
    StartRepair,
    TakeProducer,
)
from tidegate_edge.uplink.oversized import SizeLimit
from tidegate_edge.uplink.sender import RETRY_MS, STREAM_NOT_ALLOWED, Sender
from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.busy import Busy
from tidegate_wire.uplink.messages import Ack, Feature, Welcome

HELLO_TIMEOUT_MS: Final = 2_000.0
DIRECT_HELLO_TIMEOUT_MS: Final = 8_000.0
"""The shortest timeout if no other broker can lose the `Hello`. A duplicate would only add to a busy bridge's work."""
HELLO_TRIES_MAX: Final = 5
"""After this many unanswered `Hello` messages, the edge reconnects. The timeout doubles with each."""

RECHECK_MS: Final = 60_000.0
"""How long a stream that the bridge refused waits for the next handshake."""

UNANSWERED_MS: Final = 15_000.0
"""A handshake or batch that is unanswered for this long is reported. A leader election takes a few seconds."""

SPAN_BATCHES_MAX: Final = 5
"""The most batches of a stream, counted from its oldest unsettled one.

Kafka recognises duplicates of this many (ProducerStateEntry.NUM_BATCHES_TO_RETAIN).
"""

ROWS_MIN: Final = 64
ROWS_MARGIN: Final = 1.25
"""Read a quarter more rows than should fill a batch, judging by the last batch, and a few extra."""

PRODUCERS_REMEMBERED: Final = 64


class Handshake:
    """Runs the handshake on one connection: when to send a `Hello`, and which `Welcome` counts.

    `session` is a random token that identifies the connection.
    """

    def __init__(self, session: str, *, is_direct: bool = False) -> None:
        self.pending: SendHello | None = None
        """The `Hello` that has no answer yet."""
        self.deadline_ms: float | None = 0.0
        """When to send the next `Hello`."""
        self.sent_ms = 0.0
        self._session = session
        self._timeout_ms_min = DIRECT_HELLO_TIMEOUT_MS if is_direct else 0.0
        self._count = 0
        self._tries = 0

    def next_output(self, now_ms: float, for_streams: frozenset[str]) -> SendHello | Reconnect | None:
        """What to do now. `for_streams` is empty unless a producer id is needed."""
        is_due = self.deadline_ms is not None and now_ms >= self.deadline_ms
        if not is_due and (self.pending is not None or not for_streams):
            return None
        if self._tries >= HELLO_TRIES_MAX:
            return Reconnect(reason=f"no bridge answered {HELLO_TRIES_MAX} handshake requests")
        self.deadline_ms = now_ms + max(HELLO_TIMEOUT_MS * 2**self._tries, self._timeout_ms_min)
        self.sent_ms = now_ms
        self._count += 1
        self._tries += 1
        # Each `Hello` has its own token, so that a late copy of an earlier `Welcome` can't bring back an earlier
        # producer id.
        session = f"{self._session}-{self._count}"
        self.pending = SendHello(session=session, wants_producer_id=bool(for_streams), for_streams=for_streams)
        return self.pending

    def welcomed(self) -> None:
        """Note that the pending `Hello` was answered."""
        self.pending = self.deadline_ms = None
        self._tries = 0

    def answered_in_vain(self, again_ms: float) -> None:
        """Note an answer that can't be used, but shows that a bridge is running."""
        self._tries = 0
        self.again_by(again_ms)

    def wait_until(self, time_ms: float) -> None:
        """Note that the bridge keeps the pending `Hello`, if there is one."""
        if self.pending is not None:
            self._tries, self.deadline_ms = 0, time_ms

    def again_by(self, time_ms: float) -> None:
        """Send another `Hello` no later than this time."""
        self.deadline_ms = time_ms if self.deadline_ms is None else min(self.deadline_ms, time_ms)


class Window:
    """One edge's send window over all its streams. Call the input methods, then execute `take_outputs()`."""

    def __init__(
        self,
        *,
        streams: Iterable[tuple[str, bool]],
        in_flight: Sequence[RecordedBatch] = (),
        last_producer_id: ProducerId | None = None,
        cluster: str = "",
        linger_ms: float,
        gather_ms: float = 0.0,
        policies: Mapping[str, StreamPolicy] | None = None,
        bytes_per_s_max: int | None = None,
    ) -> None:
        """Create the window.

        `streams` says for each stream whether it is partitioned by device. `in_flight` is the log's unsettled batches,
        built for producer ids of `cluster`. Rows are delayed for batching by `gather_ms`, and by `linger_ms` while a
        batch is in flight.
        """
        self.limit: SizeLimit | None = None
        """The lower of the bridge's and the broker's size limits, as of the last `Welcome`."""
        self._broker_limit: SizeLimit | None = None
        self._streams = {name: StreamWindow(name, by_device) for name, by_device in streams}
        for batch in in_flight:  # perhaps of an earlier configuration
            self._streams.setdefault(batch.stream, StreamWindow(batch.stream, batch.device_partitions > 0))
        for name, stream in self._streams.items():
            policy = (policies or {}).get(name, DEFAULT_POLICY)
            stream.priority, stream.gather_ms = policy.priority, policy.linger_ms(gather_ms)
        self._turns = deque(self._streams)
        self._linger_ms = linger_ms
        self._cutting: str | None = None
        self._cutting_for: tuple[ProducerId, ProducerEpoch] | None = None
        self._taking: tuple[ProducerId, ProducerEpoch] | None = None
        self._taking_for: frozenset[str] = frozenset()
        self._cluster = cluster
        self._has_foreign_batches = False
        """Whether batches of another cluster are unsettled. The log records one cluster for all its batches."""
        self._used: deque[ProducerId] = deque(maxlen=PRODUCERS_REMEMBERED)
        self._greeting: Handshake | None = None
        """The handshake of the current connection, or None without a connection."""
        self._unanswered_since_ms: float | None = None
        self._now_ms = 0.0
        self._outputs: list[Output] = []
        self.flow = FlowLimit({stream.priority for stream in self._streams.values()}, bytes_per_s_max)
        self._sender = Sender(self._streams, self._outputs, self.flow)
        self._chains = self._sender.chains
        self.timeout = self._sender.timeout
        if last_producer_id is not None:
            self._used.append(last_producer_id)
        for batch in in_flight:
            self._used.append(batch.producer_id)
            self._chains.add(InFlightBatch(batch, TRIES_UNKNOWN, is_inherited=True))

    # Inputs ---------------------------------------------------------------------------------------------------------

    def connected(
        self, now_ms: float, session: str, limit: SizeLimit | None = None, *, is_direct: bool = False
    ) -> None:
        """Note that the broker has accepted the subscriptions. `session` is a random token for this connection."""
        self._greeting = Handshake(session, is_direct=is_direct)
        self.timeout.is_direct = is_direct
        self._broker_limit = limit
        self._sender.connected(now_ms)
        self._now_ms = now_ms

    def disconnected(self, now_ms: float, *, may_be_size: bool = False) -> None:
        """Note that the connection has ended, perhaps because of a packet's size.

        Batches in flight may or may not have arrived.
        """
        self._sender.disconnected(now_ms, may_be_size=may_be_size)
        if not self.hears_no_bridge(now_ms):
            self._unanswered_since_ms = None
        self._greeting = None
        self._now_ms = now_ms

    def welcome(self, now_ms: float, welcome: Welcome) -> None:
        """Handle a bridge's `Welcome`. It is ignored unless it answers the latest `Hello`."""
        greeting = self._greeting
        if greeting is None or greeting.pending is None or greeting.pending.session != welcome.session:
            return
        self._unanswered_since_ms = None
        self._enter(welcome.cluster)
        granted = {info.name: info.partitions for info in welcome.streams if info.name not in welcome.refused_streams}
        if greeting.pending.wants_producer_id and not self._has_foreign_batches:
            if not self._take_producer(welcome):
                greeting.answered_in_vain(now_ms + RETRY_MS.first)
                return
            self._taking_for = greeting.pending.for_streams.intersection(granted)
        greeting.welcomed()
        self._sender.welcome, self._sender.heard_ms = welcome, now_ms
        self.timeout.is_direct |= Feature.BUSY in welcome.features
        self._stop_waiting_if_answered()
        of_bridge = SizeLimit(welcome.batch_bytes_max, f"batch_bytes_max of the bridge {welcome.bridge}".rstrip())
        self.limit = min(of_bridge, self._broker_limit or of_bridge)
        for stream in self._streams.values():
            was_held, stream.is_held = stream.is_held, stream.name not in granted
            stream.partitions = granted.get(stream.name, 0)
            if stream.is_held:
                greeting.again_by(now_ms + RECHECK_MS)
                if not was_held:
                    reason = welcome.refused_streams.get(
                        stream.name, "the bridge's handshake response does not list the stream"
                    )
                    self._chains.notice("uplink.stream_not_granted", stream=stream.name, reason=reason)
        self._now_ms = now_ms

    def wait(self, now_ms: float, busy: Busy) -> None:
        """Handle a bridge's request to wait."""
        if self._greeting is not None:
            self._greeting.wait_until(now_ms + busy.wait_ms)
            self._sender.wait(now_ms, busy)
            self._expect_answer(now_ms)
            self._stop_waiting_if_answered()
        self._now_ms = now_ms

    def hello_by(self, time_ms: float) -> None:
        """Repeat the handshake no later than this time, because the last `Welcome` may be out of date."""
        if self._greeting is not None:
            self._greeting.again_by(time_ms)

    def pause(self, name: str, *, is_paused: bool) -> None:
        """Stop or continue a stream's batches. A repair that is not running yet waits for the next check."""
        stream = self._streams[name]
        stream.is_paused = is_paused
        if is_paused and stream.repair == "due":
            stream.repair = ""

    def repair(self, name: str, held: Mapping[tuple[int, int], int]) -> None:
        """Settle a stream's batches, and then ask for its repair.

        `held` names the chains that the core can't continue, by producer id and partition, with their record counts.
        """
        stream = self._streams[name]
        stream.is_paused, stream.repair = False, "due"
        self._chains.return_lost(stream, held)

    def checked(self, name: str, *, was_deleted: bool) -> None:
        """Note a check's result. A deleted stream explains a forgotten producer id, and has none of its batches."""
        stream = self._streams[name]
        if was_deleted:
            self._chains.possible_duplicates -= stream.doubted_events
        stream.doubted_events = 0

    def repaired(self, now_ms: float, name: str) -> None:
        """Note that a stream's repair has ended. Its rows have waited long enough."""
        stream = self._streams[name]
        stream.repair, stream.due_rows = "", stream.unbatched_rows
        self._now_ms = now_ms

    def producer_taken(self, now_ms: float) -> None:
        """Note that the producer id is recorded and may be used."""
        assert self._taking is not None
        for name, stream in self._streams.items():
            stream.producer = self._taking if name in self._taking_for and self._may_switch(stream) else None
            stream.base_sequences = {}
        self._taking = None
        self._now_ms = now_ms

    def confirmed(self, now_ms: float, number: int) -> None:
        """Note the broker's PUBACK for a batch."""
        if self._sender.confirmed(now_ms, number):
            self._expect_answer(now_ms)
        self._now_ms = now_ms

    def too_large(self, now_ms: float, sent: SendBatch, reason: str) -> None:
        """Note that the broker refused a transmission because of its size."""
        self._sender.too_large(sent, reason)
        self._now_ms = now_ms

    def ack(self, now_ms: float, ack: Ack) -> None:
        """Handle a bridge's answer to a batch. It is ignored if the batch already has a final answer."""
        self._unanswered_since_ms = None
        self._sender.ack(now_ms, ack)
        self._stop_waiting_if_answered()
        if ack.error is not None and ack.error.code == STREAM_NOT_ALLOWED:
            self.hello_by(now_ms + RECHECK_MS)
        self._now_ms = now_ms

    def rows_available(self, now_ms: float, stream: str, count: int) -> None:
        """Set a stream's number of unbatched rows."""
        self._streams[stream].count_rows(now_ms, count)
        self._now_ms = now_ms

    def batches_built(self, now_ms: float, stream: str, batches: Sequence[RecordedBatch], encoded_bytes: int) -> None:
        """Note that the requested batches are recorded. Their uncompressed size is `encoded_bytes`."""
        assert self._cutting == stream
        self._cutting = None
        state = self._streams[stream]
        records = sum(batch.record_count for batch in batches)
        size_bytes = sum(batch.size_bytes for batch in batches)
        state.measured(records, encoded_bytes, size_bytes)
        state.unbatched_since_ms = now_ms
        for batch in batches:
            self._chains.add(InFlightBatch(batch, 0, encoded_bytes=encoded_bytes * batch.size_bytes // size_bytes))
            if state.producer is not None and batch.producer_id == state.producer[0]:
                following = (batch.base_sequence + batch.record_count) % (SEQUENCE_MAX + 1)
                state.base_sequences[batch.partition] = BatchSequence(following)
        self._now_ms = now_ms

    def build_failed(self, now_ms: float, stream: str) -> None:
        """Note that no batch was built, because the rows were dropped meanwhile or the only one was too large."""
        assert self._cutting == stream
        self._cutting = None
        self._now_ms = now_ms

    def settled(self, now_ms: float, cut: int) -> None:
        """Note that the log has settled a batch set."""
        self._chains.settled(cut)
        self._now_ms = now_ms

    def tick(self, now_ms: float) -> None:
        """Time has passed; call it when `next_deadline_ms` comes."""
        self._sender.tick(now_ms)
        self._now_ms = now_ms

    # What the shell asks ---------------------------------------------------------------------------------------------

    def take_outputs(self) -> list[Output]:
        """Return the pending actions in order. Each is returned only once."""
        self._sender.sort_out(self._now_ms, self.limit, self._cutting)
        for stream in self._streams.values():
            if stream.repair == "due" and not (stream.batch_sets or self._taking) and stream.name != self._cutting:
                stream.repair = "running"
                self._outputs.append(StartRepair(stream=stream.name))
        if self._greeting is not None:
            self._say_hello(self._now_ms, self._greeting)
        if (welcome := self._sender.welcome) is not None:
            self._sender.send(self._now_ms, welcome, partial(self._is_outranked, welcome))
            self._request_batch_set(welcome)
        outputs = self._outputs.copy()
        self._outputs.clear()
        return outputs

    def next_deadline_ms(self) -> float | None:
        """When `tick` has to be called next; None while only other inputs can change anything."""
        if self._greeting is None:
            return None
        times = [] if self._greeting.deadline_ms is None else [self._greeting.deadline_ms]
        if self._sender.welcome is not None:
            times += self._sender.deadlines_ms(self._now_ms)
            lingering = [stream for stream in self._streams.values() if stream.unbatched_rows > 0]
            ends = [stream.unbatched_since_ms + self._linger_ms for stream in lingering if stream.batch_sets]
            ends += [stream.gathered_ms() for stream in lingering]
            times += [end for end in ends if end > self._now_ms]  # one that has passed waits for room, not for time
        return min(times, default=None)

    def hears_no_bridge(self, now_ms: float) -> bool:
        """Whether hellos or batches have gone unanswered for long."""
        return self._unanswered_since_ms is not None and now_ms - self._unanswered_since_ms >= UNANSWERED_MS

    def has_due_events(self, name: str, now_ms: float) -> bool:
        """Whether a stream has events that wait only for their turn on the link, and whose sequences are final."""
        stream = self._streams[name]
        is_ready = self.is_welcomed and stream.producer is not None and not (stream.is_held or stream.is_paused)
        is_ready &= self.busy is None or not self.busy.is_core_slow
        return is_ready and stream.unbatched_rows > 0 and now_ms >= stream.gathered_ms()

    def flights(self, name: str) -> list[InFlightBatch]:
        """Return a stream's unsettled batches, oldest first."""
        return [flight for cut in self._streams[name].batch_sets.values() for flight in cut.flights]

    def priority(self, name: str) -> int:
        """Return a stream's priority."""
        return self._streams[name].priority

    @property
    def stuck(self) -> dict[str, RecordedBatch]:
        """By stream, the oldest batch that does not get through, and that is sent ever more rarely."""
        return {name: flight.batch for name, stream in self._streams.items() if (flight := stream.stuck) is not None}

    @property
    def busy(self) -> Busy | None:
        """The bridge's request to wait, while it applies."""
        return self._sender.busy

    @property
    def has_urgent_events(self) -> bool:
        """Whether a stream with a raised priority has events that the core has not acknowledged."""
        raised = (stream for stream in self._streams.values() if stream.priority > PRIORITY_DEFAULT)
        return any(stream.unbatched_rows or stream.batch_sets for stream in raised)

    @property
    def cluster(self) -> str:
        """The id of the cluster for which the batches were built."""
        return self._cluster

    @property
    def is_welcomed(self) -> bool:
        """Whether a bridge answered on this connection."""
        return self._sender.welcome is not None

    @property
    def possible_duplicates(self) -> int:
        """How many events were sent again although the core may have had them."""
        return self._chains.possible_duplicates

    @property
    def link_event_bytes(self) -> dict[str, float]:
        """What an event of each stream takes on the link, as of the stream's last batch."""
        return {name: stream.link_event_bytes for name, stream in self._streams.items()}

    # Hellos and producer ids -----------------------------------------------------------------------------------------

    def _expect_answer(self, now_ms: float) -> None:
        if self._unanswered_since_ms is None:
            self._unanswered_since_ms = now_ms

    def _stop_waiting_if_answered(self) -> None:
        if self.busy and not self._chains.sent_count and not (self._greeting and self._greeting.pending):
            self._sender.stop_waiting()
            self._unanswered_since_ms = None

    def _say_hello(self, now_ms: float, greeting: Handshake) -> None:
        if greeting.pending is not None and self._chains.is_sending_since(greeting.sent_ms):
            # The `Hello` is queued after a batch, which may take minutes. The connection's liveness check applies.
            greeting.deadline_ms, self._unanswered_since_ms = now_ms + HELLO_TIMEOUT_MS, None
        if greeting.pending is None and self.is_welcomed and self._sender.steady_check_ms() <= now_ms:
            greeting.again_by(now_ms)
        output = greeting.next_output(now_ms, self._streams_for_new_producer())
        if isinstance(output, Reconnect):
            self._sender.reconnect(output.reason)
        elif output is not None:
            self._expect_answer(now_ms)
            self._outputs.append(output)

    def _streams_for_new_producer(self) -> frozenset[str]:
        """Return the streams for which to request a producer id now, or none.

        A stream that has nothing to send waits for the others, so that one id serves all. The request leaves out
        streams with batches of earlier ids, or the bridge would take those ids for finished and retire them.
        """
        streams = self._streams.values()
        lacking = [one for one in streams if one.producer is None and not (one.is_held or one.repair)]
        if not lacking or self._taking is not None:
            return frozenset()
        if self._has_foreign_batches and (self._cutting is not None or any(one.batch_sets for one in streams)):
            return frozenset()
        self._has_foreign_batches = False
        ready = [one for one in lacking if self._may_switch(one)]
        if len(ready) < len(lacking) and not any(one.unbatched_rows for one in ready):
            return frozenset()
        return frozenset(one.name for one in streams if self._may_switch(one))

    def _may_switch(self, stream: StreamWindow) -> bool:
        """Whether a stream can move to a new producer id: it has no batch of an id that it has already left."""
        if stream.repair or stream.has_earlier_batches:
            return False
        return stream.name != self._cutting or stream.producer == self._cutting_for

    def _enter(self, cluster: str) -> None:
        """Handle a change of cluster.

        The new one has none of the batches in flight. It may also know their producer ids from another client or an
        earlier time, and would then mistake new batches for duplicates.
        """
        before, self._cluster = self._cluster, cluster or self._cluster
        if before in ("", self._cluster):
            return
        in_doubt = self._chains.unanswered_events()
        self._chains.possible_duplicates += in_doubt
        self._chains.notice("uplink.cluster_changed", cluster=cluster, before=before, possible_duplicates=in_doubt)
        self._chains.return_all()
        self._taking_for = frozenset()
        self._has_foreign_batches = self._cutting is not None or any(one.batch_sets for one in self._streams.values())

    def _take_producer(self, welcome: Welcome) -> bool:
        if welcome.producer_id is None:
            return False
        producer_id = ProducerId(welcome.producer_id)
        if producer_id in self._used:
            self._chains.notice("uplink.producer_id_used_before", producer_id=producer_id, bridge=welcome.bridge)
            return False
        self._used.append(producer_id)
        self._taking = (producer_id, ProducerEpoch(welcome.producer_epoch))
        self._outputs.append(
            TakeProducer(
                producer_id=producer_id, producer_epoch=ProducerEpoch(welcome.producer_epoch), cluster=welcome.cluster
            )
        )
        return True

    # Building batches -------------------------------------------------------------------------------------------------

    def _request_batch_set(self, welcome: Welcome) -> None:
        rank = self._sender.priorities.rank
        if self._cutting is not None:
            return
        assert self.limit is not None
        due = [self._streams[name] for name in self._turns if self._is_due(self._streams[name], welcome)]
        stream = max((one for one in due if self._sender.has_room(welcome, rank(one), 0)), key=rank, default=None)
        if stream is None:
            return
        name, producer, target_bytes = stream.name, stream.producer, self._target_bytes(stream)
        assert producer is not None
        self._turns.remove(name)
        self._turns.append(name)
        self._cutting, self._cutting_for = name, producer
        stream.due_rows = stream.unbatched_rows
        self._outputs.append(
            BuildBatchSet(
                stream=name,
                partitions=stream.partitions,
                by_device=stream.by_device,
                producer_id=producer[0],
                producer_epoch=producer[1],
                base_sequences=dict(stream.base_sequences),
                target_bytes=target_bytes,
                rows_max=ROWS_MIN + int(ROWS_MARGIN * target_bytes / stream.event_bytes),
                batch_bytes_max=self.limit.size_bytes,
            )
        )

    def _is_outranked(self, welcome: Welcome, rank: int) -> bool:
        """Whether a stream of a higher rank is about to have a batch."""
        return self.flow.has_priorities and any(
            (self._sender.priorities.rank(stream) > rank and (name == self._cutting or self._is_due(stream, welcome)))
            or (stream.priority > rank and self._awaits_producer(stream))
            for name, stream in self._streams.items()
        )

    def _awaits_producer(self, stream: StreamWindow) -> bool:
        """Whether the stream's events wait only for the next producer id. Its `Hello` can't overtake a batch."""
        is_changing = stream.is_paused or stream.producer is None or stream.has_earlier_batches
        return is_changing and stream.is_waiting and not self._chains.is_retrying(stream)

    def _is_due(self, stream: StreamWindow, welcome: Welcome) -> bool:
        """Whether the stream's next batch is to be built as soon as the link has room."""
        now_ms = self._now_ms
        if stream.unbatched_rows == 0 or now_ms < stream.gathered_ms() or not self._may_build(stream, welcome):
            return False
        # Nagle: at once if nothing of the stream is in flight, otherwise a full batch or none for `linger_ms`.
        return (
            all(cut.is_stored() for cut in stream.batch_sets.values())
            or now_ms >= stream.unbatched_since_ms + self._linger_ms
            or stream.unbatched_rows * stream.event_bytes >= self._target_bytes(stream)
        )

    def _target_bytes(self, stream: StreamWindow) -> int:
        assert self.limit is not None
        link_bytes = min(self.flow.batch_bytes, self.flow.ceiling.size_bytes(self._now_ms))
        return min(self.limit.size_bytes, stream.target_bytes(link_bytes))

    def _may_build(self, stream: StreamWindow, welcome: Welcome) -> bool:
        """Whether the stream may build another batch set: none of another producer is open, and others keep room."""
        if stream.is_held or stream.is_paused or stream.producer is None:
            return False
        if stream.has_earlier_batches or stream.has_unsent:
            return False
        if self.busy is not None and not all(cut.is_stored() for cut in stream.batch_sets.values()):
            return False  # The events that arrive meanwhile share one batch.
        if stream.span >= min(SPAN_BATCHES_MAX, welcome.partition_batches_max, welcome.window_batches_max):
            return False
        active = sum(1 for other in self._streams.values() if other.batch_sets or other.unbatched_rows > 0)
        return len(stream.batch_sets) < max(1, welcome.window_batches_max - (active - 1))
